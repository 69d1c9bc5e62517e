package cli

import (
	"bytes"
	"flag"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"filippo.io/age"
	"github.com/urfave/cli/v2"

	"gatemesh/node/api/agefile"
)

// withSecretFile returns the context of a command whose flag for s names a file with the content.
func withSecretFile(t *testing.T, s secret, content string, stderr io.Writer) *cli.Context {
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	flags := flag.NewFlagSet("", flag.ContinueOnError)
	flags.String(s.flag, fileReference+path, "")
	return cli.NewContext(&cli.App{ErrWriter: stderr}, flags, nil)
}

func TestSecretInEachEncoding(t *testing.T) {
	for _, c := range []struct {
		secret              secret
		content, want, says string
	}{
		{password, "\ufeffpä\r\n", "pä", ""},
		{password, "\xff\xfep\x00\xe4\x00\r\x00\n\x00", "pä", ""},
		{password, "p\xe4\n", "", "save the file as UTF-8"},
		{password, "\ufeff\r\n", "", "not a valid password"},
		{password, "p\r\n  \r\n", "p", ""},
		{password, "p \r\n", "p ", ""},
		{newPassword, "p \r\n", "p ", "a space at its start or end"},
		{newPassword, "p\u00a0q", "p\u00a0q", "a no-break space"},
		{newPassword, "pa\u0308", "pa\u0308", "an accent"},
		{newPassphrase, "\ufeffpä\r\n", "pä", ""},
		{newPassphrase, "\xfe\xff\x00p\x00\xe4", "pä", ""},
		{newPassphrase, "p\xe4\x00\n", "p\xe4\x00", "cannot be typed"},
		{newPassphrase, "p\x00\r\x00\n\x00", "", "UTF-16 without a byte order mark"},
	} {
		var said strings.Builder
		got, err := c.secret.read(withSecretFile(t, c.secret, c.content, &said))
		if err != nil {
			said.WriteString(err.Error())
		}
		if got != c.want || !strings.Contains(said.String(), c.says) || (c.says == "" && said.Len() > 0) {
			t.Errorf("the %s in %q is %q, with the message %q; want %q and %q",
				c.secret.what, c.content, got, &said, c.want, c.says)
		}
	}
}

func TestMarkInVariableIsNoPartOfSecret(t *testing.T) {
	t.Setenv(passphrase.env, "\ufeffhush\r")
	if got, err := passphrase.readWith(nil, ""); got != "hush" || err != nil {
		t.Errorf("the passphrase is %q, %v; want hush", got, err)
	}
}

func TestIdentityMayHaveSpaces(t *testing.T) {
	id, err := age.GenerateHybridIdentity()
	if err != nil {
		t.Fatal(err)
	}
	file := "\ufeff# a comment\r\n  \r\n" + id.String() + " \r\n"
	if ids, err := identities(withSecretFile(t, ageIdentity, file, io.Discard)); len(ids) != 1 {
		t.Errorf("identities = %d identities, %v; want one", len(ids), err)
	}
}

// Release 0.1.0 encrypted with the bytes of the passphrase's file.
func TestBackupWithMarkedPassphraseOpens(t *testing.T) {
	for _, c := range []struct{ encryptedWith, file string }{
		{"\ufeffab", "\ufeffab\r\n"},
		{"\ufeffab", "ab\n"},
		{"\xff\xfea\x00b\x00", "\xff\xfea\x00b\x00"},
		{"a\xe4", "a\xe4\n"},
		{"ab", "\xff\xfea\x00b\x00\r\x00\n\x00"},
	} {
		to, _ := age.NewScryptRecipient(c.encryptedWith) // fails only for ""
		to.SetWorkFactor(1)
		var backup bytes.Buffer
		w, err := age.Encrypt(&backup, to)
		if err != nil {
			t.Fatal(err)
		}
		if err := w.Close(); err != nil {
			t.Fatal(err)
		}
		ids, err := identities(withSecretFile(t, passphrase, c.file, io.Discard))
		if err == nil {
			_, err = agefile.Decrypt(t.Context(), bytes.NewReader(backup.Bytes()), int64(backup.Len()), ids, 1)
		}
		if err != nil {
			t.Errorf("the file %q does not open a backup with the passphrase %q: %v", c.file, c.encryptedWith, err)
		}
	}
}
