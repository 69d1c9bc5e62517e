package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"strings"

	"gatemesh/node/api"
)

// Prefixes of a value in a field with the tag "reference". The tag is "line" if a final line break is not part of the value, and
// "text" otherwise.
const (
	fileReference = "file:"
	envReference  = "env:"
	literalPrefix = "literal:" // the rest is the value, even if it starts with one of these prefixes
)

// resolveReferences replaces the references in cfg by their values. Relative paths start at dir.
func resolveReferences(cfg *api.Config, dir string) error {
	return replaceReferences(cfg, func(value string, f reflect.StructField) (string, error) {
		return resolveReference(value, dir, f.Tag.Get("reference") == "line")
	})
}

// resolveReference returns the value that a text stands for. A reference to an empty value is an error, so that a missing
// variable cannot clear a secret.
func resolveReference(text, dir string, oneLine bool) (value string, err error) {
	if name, ok := strings.CutPrefix(text, envReference); ok {
		value = os.Getenv(name)
	} else if path, ok := strings.CutPrefix(text, fileReference); ok {
		if !filepath.IsAbs(path) {
			path = filepath.Join(dir, path)
		}
		if value, err = readSecretFile(path); err != nil {
			return "", err
		}
	} else {
		return strings.TrimPrefix(text, literalPrefix), nil
	}
	if oneLine {
		value = strings.TrimRight(value, "\r\n")
	}
	if value == "" {
		return "", api.Hintf("references are resolved on this machine, and in the environment of this command", "%.200s is empty or not set", text)
	}
	return value, nil
}

// escapeReferences marks the values in cfg that would be read as references. Otherwise whoever can set a receiver's CA in the
// cluster could make `config apply` send a file of this machine.
func escapeReferences(cfg *api.Config) {
	_ = replaceReferences(cfg, func(value string, _ reflect.StructField) (string, error) { // cannot fail
		for _, prefix := range []string{fileReference, envReference, literalPrefix} {
			if strings.HasPrefix(value, prefix) {
				return literalPrefix + value, nil
			}
		}
		return value, nil
	})
}

// A replacer returns the new value of a field with the tag "reference".
type replacer func(value string, f reflect.StructField) (string, error)

func replaceReferences(cfg *api.Config, replace replacer) error {
	for _, section := range []struct {
		noun   string
		tables any
	}{{"user", cfg.Users}, {"receiver", cfg.Receivers}, {"enrol key", cfg.EnrolKeys}, {"device", cfg.Devices}} {
		if err := replaceInTables(section.noun, reflect.ValueOf(section.tables), replace); err != nil {
			return err
		}
	}
	return nil
}

// replaceInTables changes a slice of structs, each of which has the field Name.
func replaceInTables(noun string, tables reflect.Value, replace replacer) error {
	for _, f := range reflect.VisibleFields(tables.Type().Elem()) {
		if f.Tag.Get("reference") == "" {
			continue
		}
		for _, table := range tables.Seq2() {
			field := reflect.Indirect(table.FieldByIndex(f.Index))
			if !field.IsValid() {
				continue
			}
			value, err := replace(field.String(), f)
			if err != nil {
				return api.About(fmt.Sprintf("%s of %s %.70q", tomlKey(f), noun, table.FieldByName("Name")), err)
			}
			field.SetString(value)
		}
	}
	return nil
}
