package cli

import (
	"cmp"
	"encoding/base64"
	"fmt"

	"github.com/pelletier/go-toml/v2"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

// poolKeyFile is the default of --key-file.
const poolKeyFile = "/etc/gatemesh/cluster.key"

func poolCommand() *cli.Command {
	return &cli.Command{
		Name: "pool", Usage: "run many gateways with the same settings",
		Subcommands: []*cli.Command{
			fixedFormat(derive(api.ShowPoolConfig, cli.Command{
				Name: "config", Usage: "print the settings for additional gateways",
				Description: "It prints TOML for `gatemesh up --config FILE`: the settings of this gateway without its name, data directory and public\n" +
					"address, and the gateways to join. With --base64 the output is for the environment variable GATEMESH_CONFIG. The cluster key is\n" +
					"read from --key-file on the new machines, unless --secrets includes it.",
				Flags: []cli.Flag{
					&cli.BoolFlag{Name: "base64", Usage: "print base64 for " + configEnv},
					&cli.StringFlag{Name: "join", Usage: "`HOST[:PORT]` DNS name of all gateways, in place of their addresses"},
					&cli.BoolFlag{Name: "secrets", Usage: "include the cluster key"},
					&cli.StringFlag{Name: "key-file", Usage: "`PATH` file with the cluster key on the new machines", Value: poolKeyFile},
				},
			}, func(c *cli.Context, q *api.SecretsQuery) error { q.Secrets = c.Bool("secrets"); return nil }, printPoolConfig)),
		},
	}
}

// poolFile is the TOML file that `gatemesh up --config` reads.
type poolFile struct {
	Key       string `toml:"key"`
	Join      string `toml:"join"`
	Listen    string `toml:"listen"`
	Mesh      string `toml:"mesh"`
	Capacity  int    `toml:"capacity"`
	Dataplane string `toml:"dataplane"`
}

func printPoolConfig(o *output, p api.PoolConfig) error {
	warnOfAddress(o.Context, o.client)
	f := poolFile{"file:" + o.String("key-file"), cmp.Or(o.String("join"), p.Join), p.Listen, p.Mesh, p.Capacity, p.Dataplane}
	if o.Bool("secrets") {
		f.Key = p.Key
	}
	b, err := toml.Marshal(f)
	if err != nil {
		return fmt.Errorf("encode settings: %w", err)
	}
	if o.Bool("base64") {
		return o.printf("%s\n", base64.StdEncoding.EncodeToString(b))
	}
	return o.printf("# further gateways of cluster %s\n%s", p.Cluster, b)
}
