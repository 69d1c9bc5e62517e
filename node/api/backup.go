package api

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"time"
)

// These operations copy the cluster's configuration. A backup contains the cluster's secrets in the clear: the client must encrypt
// it before writing it to a disk.
var (
	// Backup returns a consistent copy while the gateway keeps running. After an error the output is incomplete.
	Backup = download[None]("GET /v1/backup", admins, "Get a backup, not encrypted", untimed)
	// Restore merges a backup into the cluster. It refuses a damaged one, or one of another cluster, before it changes
	// anything.
	Restore = op[io.Reader, Restored]("POST /v1/restore", admins, "Merge an unencrypted backup into the cluster", untimed)
)

// Restored describes a backup and what it changed.
type Restored struct {
	Cluster string    `json:"cluster"` // cluster ID
	Made    time.Time `json:"made"`
	Version string    `json:"version"` // version of the program that wrote it
	Records uint64    `json:"records"` // in the backup
	Devices uint64    `json:"devices"` // in the backup
	Before  int       `json:"before"`  // devices of the cluster before the restore
	After   int       `json:"after"`   // devices of the cluster after the restore

	// These are set only by a restore into a data directory. Replaced names the gateway that the new one replaces; otherwise
	// FormerOnHost names the gateway that used to run on this host.
	Replaced     string `json:"replaced,omitempty"`
	FormerOnHost string `json:"former_on_host,omitempty"`
}

// These operations are Backup and Restore for browsers, which cannot encrypt. They use the file format of `gatemesh backup`.
var (
	EncryptedBackup = download[Passphrase]("POST /v1/backup/encrypted", admins, "Get a backup, encrypted with a passphrase", httpsOnly)
	// RestoreEncrypted is like Restore. With DryRun it only verifies the backup and describes its contents.
	RestoreEncrypted = op[EncryptedRestore, Restored]("POST /v1/restore/encrypted", admins,
		"Merge an encrypted backup into the cluster", largeBody, httpsOnly)
)

// Passphrase encrypts a backup.
type Passphrase struct {
	Passphrase string `json:"passphrase"`
}

// EncryptedRestore is a backup that was encrypted with a passphrase.
type EncryptedRestore struct {
	File       []byte `json:"file"`
	Passphrase string `json:"passphrase"`
	DryRun     bool   `json:"dry_run"`
}

// Download is an operation whose response is a file of any size.
type Download[In any] struct{ *Operation }

func download[In any](pattern string, who Audience, summary string, options ...option) Download[In] {
	return Download[In]{op[In, []byte](pattern, who, summary, options...).Operation}
}

// Call copies the response to w. After an error the output is incomplete.
func (o Download[In]) Call(ctx context.Context, c *Client, in In, w io.Writer) error {
	ctx, cancel := o.withTimeout(ctx)
	defer cancel()
	path, body, err := o.encode("", in)
	if err != nil {
		return err
	}
	resp, err := c.send(ctx, o.Method, path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	file := io.Reader(resp.Body)
	if o.timeout > 0 { // the size does not grow with the cluster's data
		file = io.LimitReader(file, maxAnswer)
	}
	_, err = io.Copy(w, file)
	return err
}

// Serve registers a handler that streams its response.
func (o Download[In]) Serve(mux *Router, f func(context.Context, In, io.Writer) error) {
	mux.add(o.Operation, func(w http.ResponseWriter, r *http.Request) error {
		in, err := readInput[In](o.Operation, w, r)
		if err != nil {
			return err
		}
		w.Header().Set("Content-Type", "application/octet-stream")
		out := &startedWriter{w: w}
		if err = f(r.Context(), in, out); err != nil && out.started { // abort, or the client would take the response as complete
			mux.log.Error("request", "route", o.String(), "err", err)
			panic(http.ErrAbortHandler)
		}
		return err
	})
}

// startedWriter records whether anything was written.
type startedWriter struct {
	w       io.Writer
	started bool
}

func (b *startedWriter) Write(p []byte) (int, error) {
	b.started = true
	return b.w.Write(p)
}
