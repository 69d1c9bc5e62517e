// Package importer reads the configuration of an existing WireGuard server, and of its management software, from disk. It
// changes nothing, runs no hooks and resolves no names.
//
// Each kind of server has a reader, which passes what it finds to a builder. The builder applies the rules common to all kinds,
// such as which of two peers gets a duplicate address, and how peers are named.
package importer

import (
	"io"
	"net/netip"

	"gatemesh/node/api"
)

// Options supplies what a server's files do not specify. The zero value suffices for most servers.
type Options struct {
	Interface  string         // the interface to import, if there are several
	PrivateKey string         // the server's key in base64; an error if the files have a different one
	Passphrase string         // for an encrypted database
	Addresses  []netip.Prefix // overrides the server's tunnel addresses
	Port       uint16         // overrides the listen port
	Running    string         // path of the running server's `wg showconf` output
	Stdin      io.Reader      // read for the path "-"
}

// Result is the imported server, with notes for its administrator. Only the keys in Server are secret; all text is printable.
type Result struct {
	Server      api.WireGuardServer
	Interface   string   // such as "wg0"; "" if unknown
	Files       []string // all files that were read
	Warnings    []Warning
	Hooks       []Hook
	Masquerades bool      // a file enables masquerading; if false, the host's firewall still may
	Missing     []Missing // if not empty, Server is usable for a dry run only
}

// Warning describes something that is not imported exactly as written.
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

// Missing describes a missing secret without which clients could not connect.
type Missing struct {
	Secret Secret
	Err    *api.Error // the error to refuse the import with
}

// managers lists the readers for servers that are more than a .conf file. Each reports whether it recognises path, a file or a
// directory.
var managers = []func(b *builder, path string) (found bool, err error){
	readManagerConfig, readManager, readNetworkd, readNetworkManager, readNetplan,
}

// Read reads the server at path, which is one of its files, their directory, a pipe, or "-". Errors name the line or record, and
// never quote a secret.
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
