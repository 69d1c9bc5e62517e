package importer

import (
	"cmp"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

var (
	changesServer = regexp.MustCompile(`\bwg (set|addconf|setconf|syncconf) +"?([^\s"]+)`)
	addsAddress   = regexp.MustCompile(`^(?:\S*/)?ip (?:-[46] )?a\w* add (\S+) dev (\S+)$`)
)

// followHooks applies the PostUp commands that give the server keys, peers or addresses, by reading the files that
// they name. If that is not enough to know the outcome, it demands the running server's word.
func (b *builder) followHooks() error {
	for i, h := range b.Hooks {
		if h.Key != "PostUp" && (h.Key != "PreUp" || len(h.words) == 5 && h.words[3] == "private-key") {
			continue // a private key is missed anyway if the file has none
		}
		command := strings.Join(h.words, " ")
		if m := addsAddress.FindStringSubmatch(command); m != nil && b.isInterface(m[2]) && b.quickSetting(h.Where, "Address", m[1]) == nil {
			b.Hooks[i].explain(Covered, "the address is imported")
		}
		m := changesServer.FindStringSubmatch(command)
		if m == nil {
			continue
		}
		switch followed, err := b.followWG(h); {
		case err != nil:
			return err
		case followed:
			b.Hooks[i].explain(Covered, "what it sets is part of the import")
		case b.opts.Running == "":
			return refusef(h.Where, hintRunning, "%s runs `wg %s`, and the files here do not tell with what outcome", h.Key, m[1])
		default:
			b.scripted = true
			b.Hooks[i].explain(Manual, "keys and peers are imported as the running server has them; gatemesh does not run it")
		}
	}
	if len(b.Hooks) > maxHooks {
		return refusef(b.path, "import a copy without them", "its hooks have more than %d commands", maxHooks)
	}
	return nil
}

// followWG applies `wg addconf`, and `wg set` of keys. What becomes of those in PreUp depends on wg-quick's version.
func (b *builder) followWG(h Hook) (followed bool, err error) {
	w := h.words
	switch {
	case h.Key != "PostUp" || len(w) < 4 || path.Base(w[0]) != "wg" || !b.isInterface(w[2]):
		return false, nil
	case w[1] == "set" && len(w)%2 == 1:
		return b.followSet(h.Where, w[3:])
	case w[1] == "addconf":
		file := b.locate(w[3])
		_, again := b.contents[file]
		if text, ok := b.readIfThere(file); ok && !again {
			return true, b.addConf(file, text)
		}
	}
	return false, nil
}

func (b *builder) followSet(where string, args []string) (followed bool, err error) {
	const unread = "is set by PostUp, from a command or a file that cannot be read here"
	var p *peer
	for pair := range slices.Chunk(args, 2) {
		switch option, value := pair[0], pair[1]; {
		case option == "peer" && b.byKey[value] != nil:
			p = b.byKey[value]
		case option == "fwmark":
			b.hook(where, "FwMark", value)
		case option == "private-key":
			key, ok := b.readIfThere(b.locate(value))
			if !ok {
				b.miss(PrivateKey, refusef(where, hintPrivateKey, "the server's private key %s", unread))
			}
			err = b.setPrivateKey(b.locate(value), cmp.Or(strings.TrimSpace(key), zeroKey))
		case option == "preshared-key" && p != nil:
			key, ok := b.readIfThere(b.locate(value))
			if p.PresharedKey = strings.TrimSpace(key); !ok {
				p.lacksPSK = unread
			} else if key != "" {
				_, err = parseKey(b.locate(value), "the preshared key", p.PresharedKey)
			}
		default:
			return false, nil
		}
		if err != nil {
			return false, err
		}
	}
	return true, nil
}

// locate returns where a file is that a hook names, or "". A copy of /etc/wireguard stands for that directory, since
// this host's own may hold the keys of another server.
func (b *builder) locate(file string) string {
	file = path.Clean(strings.ReplaceAll(file, "%i", b.Interface))
	if rest, ok := strings.CutPrefix(file, "/etc/wireguard/"); ok && isRegular(b.path) {
		return filepath.Join(filepath.Dir(b.path), rest)
	}
	if !path.IsAbs(file) || !isRegular(b.path) || strings.HasPrefix(file, "/dev/") || strings.HasPrefix(file, "/proc/") {
		return ""
	}
	return file
}

func isRegular(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular()
}

// readIfThere reads a file that the administrator did not name, and so never waits for a pipe.
func (b *builder) readIfThere(path string) (text string, ok bool) {
	if !isRegular(path) {
		return "", false
	}
	data, err := b.readFile(path)
	return string(data), err == nil
}
