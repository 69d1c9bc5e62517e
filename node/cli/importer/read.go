// Package importer reads the configuration of an existing WireGuard server, and of its management software, from disk.
// It changes nothing, runs no hooks and resolves no names.
//
// Each kind of server has a reader, which passes what it finds to a builder. The builder applies the rules common to
// all kinds, such as which of two peers gets a duplicate address, and how peers are named.
//
// The files of netplan, systemd-networkd and NetworkManager have readers, although `wg showconf` covers any server,
// because its output lacks the server's addresses, and needs a server that still runs.
package importer

import (
	"errors"
	"io"
	"io/fs"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"gatemesh/internal/fault"
	"gatemesh/internal/textfile"
	"gatemesh/node/api"
)

// Options supplies what a server's files do not specify. The zero value suffices for most servers.
type Options struct {
	Interface  string         // the interface to import, if there are several
	PrivateKey string         // the server's key in base64; an error if the files have a different one
	Passphrase string         // passphrase of an encrypted database
	Addresses  []netip.Prefix // overrides the server's tunnel addresses
	Port       uint16         // overrides the listen port
	Running    string         // path of the running server's `wg showconf` output
	Stdin      io.Reader      // input that is read if the path is "-"
}

// Result is the imported server, with notes for its administrator. Only the keys in Server are secret; all text is
// printable.
type Result struct {
	Server    api.WireGuardServer
	Interface string   // such as "wg0"; "" if unknown
	Files     []string // all files that were read
	Warnings  []Warning
	Hooks     []Hook
	Missing   []Missing // if not empty, Server is usable for a dry run only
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
	Err    *fault.Error // the error to refuse the import with
}

// managers lists the readers for servers whose configuration is more than a plain .conf file. Each reader reports
// whether it recognises the path, which may be a file or a directory.
var managers = []func(b *builder, path string) (found bool, err error){
	readManagerConfig, readManager, readNetworkd, readNetworkManager, readNetplan,
}

// Read reads the server at path, which is one of its files, their directory, a pipe, or "-". Errors name the line or
// record, and never quote a secret.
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

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// firstFile returns the path of the first of names that is a regular file in dir, or "".
func firstFile(dir string, names ...string) string {
	for _, name := range names {
		if path := filepath.Join(dir, name); isRegular(path) {
			return path
		}
	}
	return ""
}

// dirAndFile splits a path. The file is "" for a directory.
func dirAndFile(path string) (dir, file string) {
	if isDir(path) {
		return path, ""
	}
	return filepath.Dir(path), filepath.Base(path)
}

// filesIn returns the files in dirs that have the suffix, sorted by name. A file in an earlier directory masks files
// with the same name in later ones, even if it is a link to /dev/null.
func filesIn(dirs []string, suffix string) (files []string, err error) {
	paths := map[string]string{}
	for _, dir := range slices.Backward(dirs) {
		entries, err := os.ReadDir(dir)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, unreadable(dir, err)
		}
		for _, e := range entries {
			if strings.HasSuffix(e.Name(), suffix) && !strings.HasPrefix(e.Name(), ".") {
				paths[e.Name()] = filepath.Join(dir, e.Name())
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(paths)) {
		info, err := os.Stat(paths[name])
		if errors.Is(err, fs.ErrPermission) || (err == nil && info.Mode().IsRegular()) {
			files = append(files, paths[name])
		}
	}
	return files, nil
}

// filesWith returns the files whose content matches, without adding them to Result.Files.
func filesWith(files []string, content *regexp.Regexp) (matching []string, err error) {
	for _, file := range files {
		data, err := peek(file)
		if err != nil {
			return nil, err
		}
		if matches(content, data) {
			matching = append(matching, file)
		}
	}
	return matching, nil
}

// matches reports whether the text of a file matches. A file in an unknown encoding may match too, so that its reader
// refuses it with the cause.
func matches(pattern *regexp.Regexp, data []byte) bool {
	text, _ := textfile.Decode(data)
	return pattern.Match(text)
}

// peek reads a file without caching it or adding it to Result.Files.
func peek(path string) ([]byte, error) { return newBuilder(path, Options{}).readFile(path) }

// readText is like readFile, but returns the file's text.
func (b *builder) readText(path string) (string, error) {
	data, err := b.readFile(path)
	if err != nil {
		return "", err
	}
	text, err := textfile.Decode(data)
	if err != nil {
		return "", refusef(fileName(path), "convert a copy with iconv, or "+hintServerFile, "%v", err)
	}
	return string(text), nil
}

// configTree is the search path of networkd or netplan: on this host, on a mounted disk, or in a single copied
// directory.
type configTree struct {
	root   string            // "" for a copied directory
	dirs   []string          // in order of precedence
	copies map[string]string // original path of each copied key file
}

// newConfigTree returns the tree that contains dir, given the program's standard directories.
func newConfigTree(dir string, usual []string) configTree {
	abs, _ := filepath.Abs(dir) // on error abs is "", which matches nothing
	for _, suffix := range usual {
		if root, ok := strings.CutSuffix(filepath.ToSlash(abs), suffix); ok {
			tree := configTree{root: root + "/"}
			for _, dir := range usual {
				tree.dirs = append(tree.dirs, filepath.Join(tree.root, dir))
			}
			return tree
		}
	}
	return configTree{dirs: []string{dir}, copies: map[string]string{}}
}

// findCopy finds the copy of a file in a copied directory. The parameter path is the file's original location. findCopy
// tries the suffixes of that path, longest first, and skips a file that it has already returned for another path. It
// returns "" if there is no copy.
func (t configTree) findCopy(path string) string {
	for rest := path; rest != ""; _, rest, _ = strings.Cut(rest, "/") {
		if file := firstFile(t.dirs[0], rest); file != "" && !differ(t.copies[file], path) {
			t.copies[file] = path
			return file
		}
	}
	return ""
}

// keyFile returns the key in a file. If the key is unavailable, the second result gives the reason. For a copied
// directory, keyFile never reads this host's own key files, which may belong to another server.
func (b *builder) keyFile(tree configTree, path string) (key, lacks string) {
	path = filepath.ToSlash(filepath.Clean("/" + shorten(path, 4096)))
	file, problem := filepath.Join(tree.root, path), "cannot be read"
	if tree.root == "" {
		file, problem = tree.findCopy(path), "was not copied with this file"
	}
	if isRegular(file) {
		if text, err := b.readText(file); err == nil {
			key = strings.TrimSpace(text[:min(len(text), 100)])
			if key != "" {
				return key, ""
			}
			problem = "is empty"
		}
	}
	if onlyBase64.MatchString(path) {
		path = "a file"
	}
	return "", "is in " + path + ", which " + problem
}

// onlyBase64 matches a damaged key that was mistaken for a path.
var onlyBase64 = regexp.MustCompile(`^[A-Za-z0-9+/=]{36,}$`)

// setPrivateKey sets the server's private key. If the parameter key is empty, the private key is recorded as missing,
// and the parameter lacks gives the reason. setPrivateKey does nothing if both parameters are empty.
func (r *record) setPrivateKey(key, lacks string) {
	if key != "" {
		r.check(r.b.setPrivateKey(r.where, key))
	} else if lacks != "" {
		r.b.Server.PrivateKey, r.b.Server.PublicKey = "", ""
		r.b.miss(PrivateKey, refusef(r.where, hintPrivateKey, "the server's private key %s", lacks))
	}
}
