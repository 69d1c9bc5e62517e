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

// followHooks applies the PostUp commands that add keys, peers or addresses, by reading the files that they name. If the outcome
// cannot be determined that way, it requires Options.Running.
func (b *builder) followHooks() error {
	for i, h := range b.Hooks {
		if h.Key != "PostUp" && (h.Key != "PreUp" || len(h.words) == 5 && h.words[3] == "private-key") {
			continue // a missing private key is reported elsewhere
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
			return refusef(h.Where, hintRunning, "%s runs `wg %s`, and its outcome cannot be determined from the files", h.Key, m[1])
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

// followWG applies `wg addconf` and the key options of `wg set`. It skips PreUp, where their effect depends on wg-quick's
// version.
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

// locate returns the local path of a file that a hook names, or "". Paths in /etc/wireguard resolve to the imported directory,
// since this host's own /etc/wireguard may hold another server's keys.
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

// readIfThere reads path only if it is a regular file. It is for files that the administrator did not name, so it must not block
// on a pipe.
func (b *builder) readIfThere(path string) (text string, ok bool) {
	if !isRegular(path) {
		return "", false
	}
	data, err := b.readFile(path)
	return string(data), err == nil
}
