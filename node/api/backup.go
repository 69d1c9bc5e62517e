package api

import (
	"context"
	"io"
	"net/http"
	"reflect"
	"time"
)

// Backups copies the cluster's configuration. A backup contains the cluster's secrets in the clear: the client must encrypt
// it before writing it to a disk.
type Backups interface {
	// Backup writes a consistent copy to w while the gateway keeps running. After an error the output is incomplete.
	Backup(ctx context.Context, w io.Writer) error
	// Restore merges a backup into the cluster. It refuses a damaged one, or one of another cluster, before it changes
	// anything.
	Restore(ctx context.Context, r io.Reader) (Restored, error)
}

// Restored describes a backup and what it changed.
type Restored struct {
	Cluster string    `json:"cluster"` // cluster ID
	Made    time.Time `json:"made"`
	Version string    `json:"version"` // of the program that made it
	Records uint64    `json:"records"` // in the backup
	Devices uint64    `json:"devices"` // in the backup
	Before  int       `json:"before"`  // devices of the cluster before the restore
	After   int       `json:"after"`   // and after

	// Of a restore into a data directory: the gateway whose place the new one has taken, or else the one that ran on this host.
	Replaced     string `json:"replaced,omitempty"`
	FormerOnHost string `json:"former_on_host,omitempty"`
}

// Backup implements [Backups].
func (c *Client) Backup(ctx context.Context, w io.Writer) error {
	resp, err := c.send(ctx, http.MethodGet, "/v1/backup", nil)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	_, err = io.Copy(w, resp.Body)
	return err
}

// Restore implements [Backups].
func (c *Client) Restore(ctx context.Context, r io.Reader) (Restored, error) {
	resp, err := c.send(ctx, http.MethodPost, "/v1/restore", r)
	if err != nil {
		return Restored{}, err
	}
	return answer[Restored](resp)
}

// EncryptedBackups is [Backups] for browsers, which cannot encrypt. The files are those of `gatemesh backup`.
type EncryptedBackups interface {
	EncryptedBackup(ctx context.Context, p Passphrase, w io.Writer) error
	// RestoreEncrypted is Restore. With DryRun it only checks the backup and says what is in it.
	RestoreEncrypted(ctx context.Context, r EncryptedRestore) (Restored, error)
}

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

func backupRoutes(mux *router, s Backups) {
	routeDownload(mux, "GET /v1/backup", func(ctx context.Context, _ none, w io.Writer) error { return s.Backup(ctx, w) })
	mux.add("POST /v1/restore", Operation{In: rawBytes, Out: reflect.TypeFor[Restored]()}, func(w http.ResponseWriter, r *http.Request) error {
		out, err := s.Restore(r.Context(), r.Body)
		return replyWith(w, out, err)
	})
}

func encryptedBackupRoutes(mux *router, s EncryptedBackups) {
	routeDownload(mux, "POST /v1/backup/encrypted", s.EncryptedBackup)
	routeUpTo(maxConfig, mux, "POST /v1/restore/encrypted", func(ctx context.Context, _ string, r EncryptedRestore) (Restored, error) {
		return s.RestoreEncrypted(ctx, r)
	})
}

// routeDownload registers a function that writes its answer as it goes.
func routeDownload[In any](mux *router, pattern string, f func(context.Context, In, io.Writer) error) {
	mux.add(pattern, Operation{In: typeOf[In](), Out: rawBytes}, func(w http.ResponseWriter, r *http.Request) error {
		in, err := readBody[In](w, r, maxBody)
		if err != nil {
			return err
		}
		w.Header().Set("Content-Type", "application/octet-stream")
		out := &startedWriter{w: w}
		if err = f(r.Context(), in, out); err != nil && out.started { // cut the answer off, or the client would take it as complete
			mux.log.Error("request", "route", pattern, "err", err)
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
