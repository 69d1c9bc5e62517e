// Package importer reads what a WireGuard server and its manager have left on the disk, and says how that server runs.
// It changes nothing, runs no hook and resolves no name.
//
// Each kind of server has a reader, which hands what it finds to a builder. The builder applies the rules that all
// kinds share: who has an address that two peers name, and what a peer is called.
package importer

import (
	"io"
	"net/netip"

	"gatemesh/node/api"
)

// Options say what a server's files do not. The zero value suffices for most servers.
type Options struct {
	Interface  string         // which one to read if there are several
	PrivateKey string         // the server's, base64; refused if the files have another
	Passphrase string         // of an encrypted database
	Addresses  []netip.Prefix // the server's inside the tunnel, in place of those in the files
	Port       uint16         // in place of the one in the files
	Running    string         // path of what `wg showconf` printed for the running server
	Stdin      io.Reader      // what the path "-" holds
}

// Result is a server and what its administrator should know. Only the keys in Server are secret; all text is printable.
type Result struct {
	Server      api.WireGuardServer
	Interface   string   // "wg0"; "": unknown
	Files       []string // all that were read
	Warnings    []Warning
	Hooks       []Hook
	Masquerades bool      // false: no file says so, but the host's firewall may
	Missing     []Missing // unless this is empty, Server is good for a dry run only
}

// Warning is something that is imported otherwise than it is written.
type Warning struct {
	Where string `json:"where"` // FILE:LINE, or a file and its record
	Text  string `json:"text"`
}

func (w Warning) String() string { return w.Where + ": " + w.Text }

// Secret is a kind of secret that files may lack.
type Secret string

// Kinds of [Secret]. The first two can be given in [Options].
const (
	PrivateKey   Secret = "private key"
	Passphrase   Secret = "passphrase"
	PresharedKey Secret = "preshared key"
)

// Missing is a secret without which clients could not connect.
type Missing struct {
	Secret Secret
	Err    *api.Error // refuses the import
}

// managers read the servers that are more than a .conf file. Each reports whether path, a file or a directory, is of
// its kind.
var managers = []func(b *builder, path string) (found bool, err error){
	readManagerConfig, readManager, readNetworkd, readNetworkManager, readNetplan,
}

// Read reads the server at path: one of its files, their directory, a pipe, or "-". Errors name the line or record,
// and quote no secret.
func Read(path string, opts Options) (Result, error) {
	b := newBuilder(path, opts)
	if err := b.read(path); err != nil {
		return Result{}, err
	}
	if err := b.followHooks(); err != nil {
		return Result{}, err
	}
	if opts.Running != "" {
		if err := b.applyRunning(opts.Running); err != nil {
			return Result{}, err
		}
	}
	return b.finish()
}

func (b *builder) read(path string) error {
	for _, read := range managers {
		if found, err := read(b, path); found || err != nil {
			return err
		}
	}
	return b.readWGQuick(path)
}
