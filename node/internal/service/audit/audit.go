// Package audit records the requests that write nothing to the store, lists and verifies the audit log, and deletes old
// records.
package audit

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"sync/atomic"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/service/members"
	"gatemesh/node/internal/service/request"
)

// Config holds the dependencies of a Service. All fields are required.
type Config struct {
	Store *cluster.Store
	Log   *slog.Logger
}

// Service writes, reads and trims the audit log.
type Service struct {
	store *cluster.Store
	log   *slog.Logger

	auditSize atomic.Int64 // see AuditSize
}

// New returns a Service.
func New(cfg Config) *Service {
	return &Service{store: cfg.Store, log: cfg.Log}
}

// Routes connects each operation of this package to the method that implements it.
func (s *Service) Routes(r *rpc.Router) {
	rpc.ServePage(r, api.ListAudit, s.pageOfAudit)
	rpc.ServeDownload(r, api.ExportAudit, s.ExportAudit)
	rpc.Serve(r, api.VerifyAudit, request.NoInput(s.VerifyAudit))
}

const (
	day             = 24 * time.Hour
	auditTrimPeriod = time.Hour
	otherAuditExtra = 7 * day // extra retention for other gateways' records, which they normally delete themselves
)

// Timeout is for calls of [Service.Record] by requests that must work while the disk hangs, such as a drain.
const Timeout = time.Second

// Actor is the audit log's actor for actions that the gateway takes on its own.
var Actor = cluster.OwnActor

// Record records a request that does not modify the store. A failure does not fail the request: a read-only store must
// still give a backup. The gateway's log then takes the record's place.
func (s *Service) Record(ctx context.Context, action, object string) {
	if err := s.store.RecordAudit(ctx, action, object); err != nil {
		by := cluster.ActorOf(ctx)
		s.log.Warn("request is missing from the audit log",
			"action", action, "object", object, "actor", by.Name, "source", by.Source, "err", err)
	}
}

// Run deletes the audit records that are older than the setting audit-days, and the removed devices that can no
// longer be restored, until ctx ends.
func (s *Service) Run(ctx context.Context) error {
	for loop.Sleep(ctx, auditTrimPeriod) == nil {
		days, err := strconv.Atoi(s.store.AdminSetting(model.SettingAuditDays))
		if err == nil && days > 0 {
			own := time.Duration(min(days, 100*365)) * day
			_, err = s.store.CutAudit(ctx, own, own+otherAuditExtra)
		}
		err = errors.Join(err, s.measureAudit(), s.store.ForgetRemovedDevices(ctx), s.store.ForgetResentWrites(ctx),
			s.store.ForgetFinishedChanges(ctx))
		if err != nil && ctx.Err() == nil && !errors.Is(err, cluster.ErrReadOnly) {
			s.log.Error("delete old records", "err", err)
		}
	}
	return nil
}

func (s *Service) measureAudit() error {
	size, err := s.store.AuditSize()
	if err != nil {
		return err
	}
	s.auditSize.Store(size)
	return nil
}

// AuditSize returns the size of the audit log in bytes, as of the last hourly clean-up. It is 0 before the first.
func (s *Service) AuditSize() int64 { return s.auditSize.Load() }

// Describe returns a record as the API shows it. names has the names of the gateways.
func Describe(r cluster.AuditRecord, names map[gateway.ID]string) api.AuditRecord {
	a := api.AuditRecord{
		ID:       fmt.Sprintf("%s/%s/%d", r.Origin, runText(r.Run), r.Seq),
		Time:     r.Time,
		Gateway:  members.Name(r.Origin, names),
		Origin:   r.Origin.String(),
		Run:      runText(r.Run),
		Seq:      r.Seq,
		Level:    r.Level,
		Actor:    r.Actor.Name,
		Source:   r.Actor.Source,
		Message:  r.Actor.Message,
		Action:   r.Action,
		Object:   r.Object,
		Previous: hex.EncodeToString(r.Before[:]),
		Hash:     hex.EncodeToString(r.Hash[:]),
	}
	if r.Actor == Actor {
		a.Actor = "gateway " + a.Gateway
	}
	for _, c := range r.Changes {
		a.Changes = append(a.Changes, api.AuditChange(c))
	}
	return a
}

func runText(run uint64) string { return fmt.Sprintf("%016x", run) }

// VerifyAudit implements [api.VerifyAudit].
func (s *Service) VerifyAudit(context.Context) (api.AuditReport, error) {
	names := s.store.GatewayNames()
	records, faults, err := s.store.VerifyAudit()
	if err != nil {
		return api.AuditReport{}, err
	}
	out := api.AuditReport{Records: records, Faults: []api.AuditFault{}}
	for _, f := range faults {
		out.Faults = append(out.Faults, api.AuditFault{
			Gateway: members.Name(f.Origin, names),
			Origin:  f.Origin.String(),
			Run:     runText(f.Run),
			Seq:     f.Seq,
			Reason:  f.Reason,
		})
	}
	return out, nil
}
