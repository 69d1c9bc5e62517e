// Package backup writes backups, and restores a backup or some of its objects into a running cluster. It also
// writes the file of a plain WireGuard server.
package backup

import (
	"context"
	"io"
	"log/slog"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/membership"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/service/audit"
	"gatemesh/node/internal/service/cache"
	"gatemesh/node/internal/service/change"
	"gatemesh/node/internal/service/request"
	"gatemesh/node/internal/service/rulebook"
)

// Config holds the dependencies of a Service. All fields are required.
type Config struct {
	Store     *cluster.Store
	Committer *change.Committer
	Data      string // the data directory
	Version   string // of this program
	Now       func() time.Time
	Log       *slog.Logger
	Cluster   membership.Cluster
	Audit     *audit.Service
	Rulebook  *rulebook.Service
	Problems  *problem.Table
}

// Service implements the operations of this package.
type Service struct {
	cfg   Config
	store *cluster.Store
	log   *slog.Logger

	overdue atomic.Bool              // the last result of checkOverdue
	times   cache.Value[[]time.Time] // see readTimes
}

// New returns a Service.
func New(cfg Config) *Service {
	return &Service{cfg: cfg, store: cfg.Store, log: cfg.Log}
}

// Routes connects each operation of this package to the method that implements it.
func (s *Service) Routes(r *rpc.Router) {
	rpc.ServeDownload(r, api.Backup, func(ctx context.Context, q api.BackupQuery, w io.Writer) error {
		if q.Confirm {
			return s.send(ctx, w, downloadAction)
		}
		return s.Backup(ctx, w)
	})
	rpc.Serve(r, api.ConfirmBackup, request.NoInput(s.ConfirmBackup))
	rpc.Serve(r, api.ExportServer, request.NoInput(s.ExportServer))
	rpc.Serve(r, api.Restore, request.ByInput(s.Restore))
	rpc.Serve(r, api.RestoreObjects, request.ByInput(s.RestoreObjects))
	rpc.ServeDownload(r, api.EncryptedBackup, s.EncryptedBackup)
	rpc.Serve(r, api.RestoreEncrypted, request.ByInput(s.RestoreEncrypted))
}
