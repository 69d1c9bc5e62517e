package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"gatemesh/cluster"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/loop"
	"gatemesh/node/membership/datadir"
)

// rejoinAtStart moves a gateway that is alone in its cluster c and has no devices to the cluster that --join or --key names.
// This happens to a service that was started before it was configured. It returns ErrRejoined or ErrStartAnew if the gateway
// must restart, and nil if it stays in c. The old data is kept, as in Rejoin.
//
// A cluster that an administrator has configured is given up only for another cluster's credential, and only after that cluster
// has admitted the gateway. An adopted gateway stays, because its flags may refer to its former cluster.
func (m *Manager) rejoinAtStart(ctx context.Context, c Cluster) error {
	token, key := m.cfg.Token, m.cfg.Key
	if token == nil && key == nil || token != nil && string(token.Cluster) == string(c.ID[:]) ||
		m.Phase() != datadir.Stable || m.cfg.Dir.State().Adopted != "" || m.checkNothingToLose(ctx) != nil {
		return nil
	}
	keyErr := m.checkKeyFlag()
	if _, mismatch := errors.AsType[*api.Error](keyErr); keyErr != nil && !mismatch {
		return keyErr
	}
	foreign := token != nil || keyErr != nil
	names, err1 := m.store.GatewayNames()
	configured, err2 := m.store.IsConfigured(settingCluster, settingKey, settingGossip, settingWireGuard, cluster.SettingPool, settingULA)
	switch err := cmp.Or(err1, err2); {
	case err != nil:
		return fmt.Errorf("read the configuration: %w", err)
	case !foreign && (configured || len(names) > 1): // --join may still name a gateway that was evicted or removed
		return nil
	case token != nil || m.cfg.Join != "":
		return m.rejoinMember(ctx, foreign, configured)
	case foreign && !configured:
		return m.restartWithKey()
	}
	return nil
}

// ErrRejoined is an [ErrReset] that means that the cluster named by --join has admitted the gateway.
var ErrRejoined = fmt.Errorf("%w to follow --join", ErrReset)

// rejoinMember asks a member that --join names to admit this gateway's next key. Unless the credential belongs to another
// cluster (foreign), --join may name this gateway's own cluster, so rejoinMember tries only once and ignores a failure.
func (m *Manager) rejoinMember(ctx context.Context, foreign, configured bool) error {
	if !foreign {
		limited, stop := context.WithTimeout(ctx, ownKeyTimeout)
		defer stop()
		if err := m.tryRejoin(limited); errors.Is(err, ErrReset) {
			return err
		}
		return nil
	}
	for logged := ""; ; {
		err := m.tryRejoin(ctx)
		switch _, final := errors.AsType[*api.Error](err); {
		case errors.Is(err, ErrReset), final:
			return err
		case ctx.Err() != nil:
			return ctx.Err()
		case m.cfg.BootstrapExpect > 0 && configured:
			return nil // checkFlags refuses the credential
		case m.cfg.BootstrapExpect > 0: // the other gateways may be waiting for this one
			return m.restartWithKey()
		case m.cfg.Token != nil && m.cfg.Now().After(m.cfg.Token.expires().Add(maxClockSkew)):
			return api.Hintf(newTokenHint, "the join token has expired, and no gateway answers: %w", err)
		case err.Error() != logged:
			logged = err.Error()
			m.log.Warn("cannot reach a member, retrying", "err", err, "hint", "without --join this gateway stays in its own cluster")
		}
		if err := loop.Sleep(ctx, joinRetryPause); err != nil {
			return err
		}
	}
}

// ownKeyTimeout limits how long --join delays the start of a gateway whose --key is the key of its own cluster.
const ownKeyTimeout = 5 * time.Second

// tryRejoin tries each member once. It returns ErrRejoined after an admission, and otherwise the result of joinError.
func (m *Manager) tryRejoin(ctx context.Context) error {
	targets, err := m.joinTargets(ctx)
	if len(targets) == 0 {
		return cmp.Or(err, errors.New("the join token names no gateway"))
	}
	results := make([]error, len(targets))
	for i, target := range targets {
		if results[i] = m.rejoinVia(ctx, target); errors.Is(results[i], ErrReset) {
			return ErrRejoined
		}
	}
	return m.joinError(targets, results)
}

func (m *Manager) rejoinVia(ctx context.Context, target joinTarget) error {
	limited, stop := context.WithTimeout(ctx, joinTimeout)
	defer stop()
	if _, err := mesh.Identify(limited, m.cfg.Identity, m.cfg.Network, target.addr); err != nil {
		return err
	}
	seed, next := datadir.NewSeed()
	reset := datadir.Reset{Seed: seed}
	if t := m.cfg.Token; t != nil {
		reset.Token, reset.Standby = t.String(), t.Standby
	} else {
		reset.Key, reset.Address = m.cfg.Key.String(), target.addr.String()
	}
	saved, err := m.scheduleReset(reset, nil)
	if err != nil {
		return api.Hintf("nothing was changed", "prepare the join: %w", err)
	}
	if refusal := m.requestAdmission(ctx, rejoinTarget{addr: target.addr, credential: m.credential(target)}, next); refusal != nil {
		if m.cancelReset() != nil {
			return ErrReset // the next start is refused too, and reverts the reset
		}
		return refusal
	}
	m.log.Warn("this gateway is alone and has no devices: it joins the cluster of --join", "at", target.addr, "saved", saved)
	return ErrReset
}

// ErrStartAnew means that the gateway has given up its cluster. The caller reopens the same data directory with the same flags.
var ErrStartAnew = errors.New("the gateway restarts with a new identity")

// restartWithKey makes the gateway restart as if its data directory were empty.
func (m *Manager) restartWithKey() error {
	seed, _ := datadir.NewSeed()
	saved, err := m.scheduleReset(datadir.Reset{Seed: seed}, nil)
	if err != nil {
		return err
	}
	m.log.Warn("this gateway is alone and not configured: it leaves its cluster for the cluster of --key", "saved", saved)
	return ErrStartAnew
}
