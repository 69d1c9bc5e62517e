package e2e

import (
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"strconv"

	"github.com/danielgtaylor/huma/v2"
	"github.com/pelletier/go-toml/v2"
	"github.com/rogpeppe/go-internal/testscript"
)

// validates checks a configuration file against the published JSON Schema.
func validates(ts *testscript.TestScript, neg bool, args []string) {
	if len(args) != 1 {
		ts.Fatalf("usage: validates FILE")
	}
	published, err := os.ReadFile("docs/reference/gatemesh.schema.json")
	ts.Check(err)
	var schema huma.Schema
	ts.Check(json.Unmarshal(published, &schema))
	schema.PrecomputeMessages()

	var document any
	ts.Check(toml.Unmarshal([]byte(ts.ReadFile(args[0])), &document))
	asJSON, err := json.Marshal(document) // turns dates into text, as editors do
	ts.Check(err)
	document = nil
	ts.Check(json.Unmarshal(asJSON, &document))

	var result huma.ValidateResult
	huma.Validate(huma.NewMapRegistry("#/", huma.DefaultSchemaNamer), &schema, huma.NewPathBuffer(nil, 0), huma.ModeWriteToServer, document, &result)
	if (len(result.Errors) > 0) != neg {
		ts.Fatalf("%s has the schema violations %v", args[0], result.Errors)
	}
}

// exits runs gatemesh and checks its exit status.
func exits(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: exits STATUS ARGS")
	}
	status := 0
	err := ts.Exec("gatemesh", args[1:]...)
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		status = exit.ExitCode()
	} else {
		ts.Check(err)
	}
	if strconv.Itoa(status) != args[0] {
		ts.Fatalf("the exit status is %d, want %s", status, args[0])
	}
}
