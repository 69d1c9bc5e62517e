package cli

import (
	"errors"
	"fmt"
	"os"
	"reflect"
	"strings"

	"gatemesh/internal/fault"
	"gatemesh/node/api"
)

// Prefixes of a value in a field with the tag "reference". The tag is "line" if a final line break is not part of the
// value, and "text" otherwise.
const (
	fileReference = "file:"
	envReference  = "env:"
	literalPrefix = "literal:" // the rest is the value, even if it starts with one of these prefixes
)

// secretEnvPrefix starts the name of every variable that a reference may read.
const secretEnvPrefix = "GATEMESH_SECRET_"

// resolveReferences replaces the references in cfg by their values. The author of a file may be somebody else, who
// could send these values to a receiver. References therefore read only variables with secretEnvPrefix, and files
// within dir; "": no files.
func resolveReferences(cfg *api.Config, dir string) error {
	return replaceReferences(cfg, func(value string, f reflect.StructField) (string, error) {
		return resolveReference(value, dir, f.Tag.Get("reference") == "line")
	})
}

// resolveReference returns the value that a text stands for. A reference to an empty value is an error, so that a
// missing variable cannot clear a secret.
func resolveReference(text, dir string, oneLine bool) (value string, err error) {
	if name, ok := strings.CutPrefix(text, envReference); ok {
		if !strings.HasPrefix(name, secretEnvPrefix) {
			return "", fault.Hintf("use a variable whose name starts with "+secretEnvPrefix,
				"a configuration file may not read %.200q", text)
		}
		value = os.Getenv(name)
	} else if path, ok := strings.CutPrefix(text, fileReference); ok {
		if value, err = readSecretIn(dir, path); err != nil {
			return "", err
		}
	} else {
		return strings.TrimPrefix(text, literalPrefix), nil
	}
	if oneLine {
		value = strings.TrimRight(value, "\r\n")
	}
	if value == "" {
		return "", fault.Hintf("references are resolved on this machine, and in the environment of this command",
			"%.200s is empty or not set", text)
	}
	return value, nil
}

// readSecretIn reads a file within dir. It refuses a path or a symbolic link that leads out of dir.
func readSecretIn(dir, path string) (string, error) {
	const hint = "name the directory of the secrets with --secrets-dir, and write a path within that directory"
	if dir == "" {
		return "", fault.Hintf(hint, "a configuration from standard input has no directory for %.200q", path)
	}
	f, err := os.OpenInRoot(dir, path)
	if err != nil {
		if cause := errors.Unwrap(err); cause != nil { // omit the repeated path
			err = cause
		}
		return "", fault.Hintf(hint, "read %.200q in %s: %w", path, dir, err)
	}
	defer f.Close()
	return readSecret(f)
}

// escapeReferences marks the values in cfg that would be read as references. Otherwise whoever can set a receiver's CA
// in the cluster could make `config apply` send a file of this machine.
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
				return fault.About(fmt.Sprintf("%s of %s %.70q", tomlKey(f), noun, table.FieldByName("Name")), err)
			}
			field.SetString(value)
		}
	}
	return nil
}
