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

	"gatemesh/node"
	"gatemesh/node/api"
)

// configEnv holds the settings of a gateway: base64 of what --config reads.
const configEnv = "GATEMESH_CONFIG"

var configFlag = &cli.StringFlag{
	Name:  "config",
	Usage: "`FILE` TOML file with these flags as keys; " + configEnv + " may hold the file's content in base64",
}

// upSettings are the settings of `gatemesh up`. Each is taken from the first of
//
//	flag, environment, --config, GATEMESH_CONFIG, flags of the last start
//
// An empty value counts as none, as environment files have it.
type upSettings struct {
	c     *cli.Context
	file  map[string]string // --config over GATEMESH_CONFIG
	saved savedFlags        // nil until the data directory is known
}

// readUpSettings reads --config and GATEMESH_CONFIG.
func readUpSettings(c *cli.Context) (upSettings, error) {
	s := upSettings{c: c, file: map[string]string{}}
	if text := os.Getenv(configEnv); text != "" {
		b, err := base64.StdEncoding.DecodeString(strings.Join(strings.Fields(text), ""))
		if err != nil {
			return s, api.Hintf("set it to the output of `gatemesh pool config --base64`", "%s is not base64", configEnv)
		}
		if err := s.read(b, configEnv); err != nil {
			return s, err
		}
	}
	path := c.String(configFlag.Name)
	if path == "" {
		return s, nil
	}
	b, err := readTOML(path, c.App.Reader)
	if err != nil {
		return s, err
	}
	return s, s.read(b, path)
}

// read takes the settings of a TOML file.
func (s upSettings) read(b []byte, where string) error {
	all := map[string]any{}
	keys := settingKeys(s.c.Command)
	if err := decodeTOML(b, where, &all, keys); err != nil {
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

// settingKeys returns what a file may hold: the names of a command's flags.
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
	// Package cli reads an empty variable as false. Count only counts the command line.
	if f, ok := findFlag(s.c.Command.Flags, flag).(*cli.BoolFlag); ok && s.c.Count(flag) == 0 && os.Getenv(firstOf(f.EnvVars)) == "" {
		return ""
	}
	if list, ok := s.c.Value(flag).(cli.StringSlice); ok {
		return strings.Join(list.Value(), ",")
	}
	return fmt.Sprint(s.c.Value(flag))
}

// forThisStart returns a setting that is not saved; "" if there is none.
func (s upSettings) forThisStart(flag string) string {
	return cmp.Or(s.flagValue(flag), s.file[flag])
}

// value returns a setting, or def. It is saved for the next start if the command line or the environment gives it; a
// file is read again then.
func (s upSettings) value(flag, def string) string {
	if v := s.flagValue(flag); v != "" {
		s.saved[flag] = v
		return v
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
	if s.saved[f.Name] == text { // the next start may have another working directory
		s.saved[f.Name] = path
	}
	return path, err
}
