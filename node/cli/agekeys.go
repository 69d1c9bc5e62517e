package cli

import (
	"fmt"
	"strings"

	"filippo.io/age"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api"
	"gatemesh/node/api/agefile"
)

const passphraseEnv = "GATEMESH_PASSPHRASE"

var passphraseFlag = &cli.StringFlag{
	Name: "passphrase-file", Usage: "`PATH` file with the passphrase; " + fmt.Sprintf(fromEnvOrAsked, passphraseEnv),
}

// readPassphrase returns the passphrase of a backup. other names the alternative flag, for the hint.
func readPassphrase(c *cli.Context, other string, twice bool) (string, error) {
	s := secret{
		what: "passphrase", env: []string{passphraseEnv}, twice: twice,
		hint: "use --passphrase-file, " + passphraseEnv + " or " + other,
	}
	return s.read(c, c.String(passphraseFlag.Name))
}

// recipients returns the public keys that a backup is encrypted for: --recipient, else a passphrase.
func recipients(c *cli.Context) ([]age.Recipient, error) {
	given := c.StringSlice("recipient")
	if len(given) == 0 {
		p, err := readPassphrase(c, "--recipient", true)
		if err != nil {
			return nil, err
		}
		r, err := agefile.PassphraseRecipient(p)
		return []age.Recipient{r}, err
	}
	if c.IsSet(passphraseFlag.Name) {
		return nil, usagef("use either --recipient or --passphrase-file")
	}
	var out []age.Recipient
	for _, s := range given {
		rs, err := age.ParseRecipients(strings.NewReader(s))
		if err != nil {
			return nil, api.Hintf("`age-keygen` prints one: age1…", "--recipient is not an age recipient") // don't quote it: it may be a private key
		}
		out = append(out, rs...)
	}
	return out, nil
}

// identities returns the keys that decrypt a backup: those in --identity-file, or else a passphrase.
func identities(c *cli.Context) ([]age.Identity, error) {
	path := c.String("identity-file")
	if path == "" {
		p, err := readPassphrase(c, "--identity-file", false)
		if err != nil {
			return nil, err
		}
		id, err := age.NewScryptIdentity(p)
		return []age.Identity{id}, err
	}
	if c.IsSet(passphraseFlag.Name) {
		return nil, usagef("use either --identity-file or --passphrase-file")
	}
	text, err := readSecretFile(path)
	if err != nil {
		return nil, fmt.Errorf("read identities: %w", err)
	}
	ids, err := age.ParseIdentities(strings.NewReader(text))
	if err != nil { // err may quote the secret file
		return nil, api.Hintf("`age-keygen -o FILE` creates one: AGE-SECRET-KEY-1…", "%s holds no age identity", path)
	}
	return ids, nil
}
