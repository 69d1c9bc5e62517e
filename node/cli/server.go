package cli

import (
	"cmp"
	"crypto/x509"
	"fmt"
	"os"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
)

// Flags for addressing a gateway on another machine.
var (
	serverFlag = &cli.StringFlag{Name: "server", Usage: "`URL` use the gateway at this https:// address", EnvVars: env("SERVER")}
	tokenFlag  = &cli.StringFlag{
		Name: "token", Usage: "`file:PATH` API token for --server; " + fmt.Sprintf(fromEnvOrAsked, "GATEMESH_TOKEN"),
	}
	trustFlag = &cli.StringFlag{
		Name: "trust", Usage: "`FINGERPRINT|file:PATH` certificate or CA to trust for --server", EnvVars: env("TRUST"),
		DefaultText: "what this machine trusts",
	}
	apiToken = secret{
		what: "API token", env: env("TOKEN"), hint: "use --token file:PATH or GATEMESH_TOKEN; `gatemesh api-token create` creates one",
	}
)

// isRemote reports whether the command is for a gateway that --server names. --socket overrides the environment.
func isRemote(c *cli.Context) bool {
	return c.String(serverFlag.Name) != "" && (hasFlag(c, serverFlag) || !hasFlag(c, socketFlag))
}

// hasFlag reports whether the global flag f was set on the command line, that is, differs from its environment variable.
func hasFlag(c *cli.Context, f *cli.StringFlag) bool {
	return c.String(f.Name) != os.Getenv(f.EnvVars[0])
}

// newClient returns the cached client of the target gateway. Only the first call reads the API token.
func newClient(c *cli.Context) (*api.Client, error) {
	const key = "client"
	if client, ok := c.App.Metadata[key].(*api.Client); ok {
		return client, nil
	}
	dial, err := newDialer(c)
	if err != nil {
		return nil, err
	}
	client, err := dial("")
	if err == nil {
		c.App.Metadata[key] = client
	}
	return client, err
}

// newDialer returns a function that creates API clients. The url "" means the target gateway. With --server, url may name
// another gateway, for which the same token and trust are used.
func newDialer(c *cli.Context) (func(url string) (*api.Client, error), error) {
	if !isRemote(c) {
		if c.String(tokenFlag.Name) != "" {
			return nil, usagef("--token needs --server")
		}
		path, err := socketPath(c)
		return func(string) (*api.Client, error) { return api.NewClient(path), nil }, err
	}
	if hasFlag(c, socketFlag) {
		return nil, usagef("use --server or --socket, not both")
	}
	path := c.String(tokenFlag.Name)
	if path != "" && !strings.HasPrefix(path, "file:") {
		return nil, usagef("--token takes file:PATH, since every process of this machine can read the arguments")
	}
	token, err := apiToken.read(c, path)
	if err != nil {
		return nil, err
	}
	trust, err := readTrust(c.String(trustFlag.Name))
	if err != nil {
		return nil, err
	}
	server := c.String(serverFlag.Name)
	return func(url string) (*api.Client, error) {
		return api.NewRemoteClient(cmp.Or(url, server), strings.TrimSpace(token), trust)
	}, nil
}

func readTrust(value string) (t api.Trust, err error) {
	path, isFile := strings.CutPrefix(value, "file:")
	switch {
	case value == "":
	case isFile:
		pem, err := readSecretFile(path)
		if err != nil {
			return t, fmt.Errorf("read --trust: %w", err)
		}
		if t.Authorities = x509.NewCertPool(); !t.Authorities.AppendCertsFromPEM([]byte(pem)) {
			return t, api.Hintf("it must be in PEM form", "%s has no certificate", path)
		}
	default:
		var ok bool
		if t.Fingerprint, ok = api.ParseFingerprint(value); !ok {
			return t, usagef("--trust takes a fingerprint of 64 hex digits, or file:PATH")
		}
	}
	return t, nil
}
