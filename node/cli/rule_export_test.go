package cli

import (
	"context"
	"errors"
	"io"
	"os"
	"strings"
	"testing"

	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
)

// dyingExporter fails after a part of the export that ends with a whole row.
type dyingExporter struct{}

func (dyingExporter) Routes(r *rpc.Router) {
	rpc.ServeDownload(r, api.ExportAccess, func(_ context.Context, _ api.None, w io.Writer) error {
		_, err := io.WriteString(w, strings.Repeat("anna,laptop,internet,all,default\n", 10_000))
		return errors.Join(err, errors.New("dying"))
	})
}

func TestBrokenOffExportIsAnError(t *testing.T) {
	serveInTempDir(t, dyingExporter{})
	for _, flags := range []string{"--csv", "--csv --out access.csv"} {
		var said strings.Builder
		if status := Main(strings.Fields("gatemesh --socket socket rule access "+flags), io.Discard, &said); status == 0 {
			t.Errorf("`rule access %s` exits with 0, want a failure", flags)
		}
		wantText(t, "the output of `rule access "+flags+"`", said.String(), "the export is incomplete")
	}
	if _, err := os.Stat("access.csv"); err == nil {
		t.Error("the incomplete export was saved")
	}
}
