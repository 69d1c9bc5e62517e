package cli

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"gatemesh/internal/fault"
	"gatemesh/internal/textfile"
	"gatemesh/node"
)

// configEnv is the environment variable that may hold the content of a --config file, encoded in base64.
const configEnv = "GATEMESH_CONFIG"

var configFlag = &cli.StringFlag{
	Name:  "config",
	Usage: "`FILE` TOML file with these flags as keys; " + configEnv + " may hold the file's content in base64",
}

// upSettings are the settings of `gatemesh up`. Each setting is taken from the first of these sources that has it:
//
//	flag, environment, --config, GATEMESH_CONFIG, flags of the last start
//
// An empty value counts as unset, as is usual in environment files. It also removes the flag from those of the last
// start.
type upSettings struct {
	c     *cli.Context
	file  map[string]string // settings from --config and GATEMESH_CONFIG; --config takes precedence
	saved savedFlags        // nil until the data directory is known
}

// readUpSettings reads --config and GATEMESH_CONFIG.
func readUpSettings(c *cli.Context) (upSettings, error) {
	s := upSettings{c: c, file: map[string]string{}}
	if text := os.Getenv(configEnv); text != "" {
		b, err := base64.StdEncoding.DecodeString(strings.Join(strings.Fields(text), ""))
		if err != nil {
			return s, fault.Hintf("set it to the output of `gatemesh gateway config --base64`",
				"%s is not base64", configEnv)
		}
		if b, err = textfile.Decode(b); err != nil {
			return s, fmt.Errorf("%s: %w", configEnv, err)
		}
		if err := s.read(b, configEnv); err != nil {
			return s, err
		}
	}
	path := c.String(configFlag.Name)
	if path == "" {
		return s, nil
	}
	b, err := readTOML(c, path)
	if err != nil {
		return s, err
	}
	return s, s.read(b, path)
}

// read adds the settings in the TOML text b to s.file. The where argument names the source in errors.
func (s upSettings) read(b []byte, where string) error {
	all := map[string]any{}
	keys := settingKeys(s.c.Command)
	if err := decodeTOML(b, where, &all, flatSchema(keys)); err != nil {
		return err
	}
	found := slices.SortedFunc(maps.Keys(all), func(a, c string) int { return lineOf(b, a) - lineOf(b, c) })
	for _, key := range found {
		if !slices.Contains(keys, key) {
			return unknownKey(where, lineOf(b, key), key, keys)
		}
		switch v := all[key].(type) {
		case string, int64, bool:
			s.file[key] = fmt.Sprint(v)
		default:
			return fmt.Errorf("%s:%d: %s is neither text nor a number", where, lineOf(b, key), key)
		}
	}
	return nil
}

// settingKeys returns the keys that a configuration file may contain, which are the names of the command's flags.
func settingKeys(cmd *cli.Command) (keys []string) {
	for _, f := range cmd.Flags {
		if name := f.Names()[0]; name != configFlag.Name && name != "help" {
			keys = append(keys, name)
		}
	}
	return keys
}

// flagValue returns a setting from the command line or the environment; "" if there is none.
func (s upSettings) flagValue(flag string) string {
	if !s.c.IsSet(flag) {
		return ""
	}
	// urfave/cli reports an empty environment variable as a flag set to false; treat that flag as unset. Count is 0
	// unless the flag is on the command line.
	f, ok := findFlag(s.c.Command.Flags, flag).(*cli.BoolFlag)
	if ok && s.c.Count(flag) == 0 && os.Getenv(firstOf(f.EnvVars)) == "" {
		return ""
	}
	if list, ok := s.c.Value(flag).(cli.StringSlice); ok {
		return strings.Join(list.Value(), ",")
	}
	return fmt.Sprint(s.c.Value(flag))
}

// replaceSupervisedFlags deletes the saved flags of the last supervised start, if this start is supervised too. So a
// flag ends when the supervisor no longer gives it. Such flags are saved only for `doctor` and for a start by hand.
func (s upSettings) replaceSupervisedFlags() {
	if os.Getenv(supervisedEnv) != "true" {
		return
	}
	for name := range strings.FieldsSeq(s.saved[supervisedKey]) {
		if s.saved[name] != "" && s.forThisStart(name) == "" {
			fmt.Fprintf(s.c.App.ErrWriter, "note: --%s is no longer given, and returns to its default\n", name)
		}
		delete(s.saved, name)
	}
	given := slices.DeleteFunc(settingKeys(s.c.Command), func(name string) bool {
		return s.flagValue(name) == "" || name == importName // the saved --import records that the import is done
	})
	s.saved[supervisedKey] = strings.Join(given, " ")
}

// forThisStart returns a setting given for this start, or "" if there is none. It neither reads nor updates the saved
// flags.
func (s upSettings) forThisStart(flag string) string {
	return cmp.Or(s.flagValue(flag), s.file[flag])
}

// emptied reports whether a setting is given for this start, but only with an empty value.
func (s upSettings) emptied(flag string) bool {
	_, inFile := s.file[flag]
	return (inFile || s.c.IsSet(flag)) && s.forThisStart(flag) == ""
}

// value returns a setting, or def if it is not set. A value from the command line or the environment is saved for the
// next start. A value from a configuration file is not saved, because the file is read again at the next start.
func (s upSettings) value(flag, def string) string {
	if v := s.flagValue(flag); v != "" {
		s.saved[flag] = v
		return v
	}
	if s.saved[flag] != "" && s.emptied(flag) {
		fmt.Fprintf(s.c.App.ErrWriter, "note: the saved flag --%s is not used, because an empty value was given\n",
			flag)
		delete(s.saved, flag)
	}
	return cmp.Or(s.file[flag], s.saved[flag], def)
}

// text returns the value of a declared flag, or its default. It returns "" if the flag's field is to stay zero.
func (s upSettings) text(f node.Flag) (string, error) {
	text := s.forThisStart(f.Name)
	if f.Has(node.FlagSaved) {
		text = s.value(f.Name, "")
	}
	if text == "" && !f.Has(node.FlagComputed) {
		text = f.Default
	}
	switch {
	case text == "none" && (f.Default == "none" || f.Has(node.FlagFile)):
		return "", nil
	case text == "" || !f.Has(node.FlagFile):
		return text, nil
	}
	path, err := filepath.Abs(text)
	if s.saved[f.Name] == text { // save the absolute path: the next start may have another working directory
		s.saved[f.Name] = path
	}
	return path, err
}
