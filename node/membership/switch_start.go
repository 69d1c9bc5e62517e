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

// switchAtStart has a gateway that is alone in its cluster c, and has no devices, follow a --join or --key that leads to
// another cluster. A service that was started before it got its settings is in that state. It returns ErrSwitched or
// ErrStartAnew if the gateway is to restart, and nil if it stays. The old data is kept, as by SwitchCluster.
//
// A cluster that an administrator has configured is given up only for a foreign credential, and only after an admission. An
// adopted gateway stays: its flags may be about its former cluster.
func (m *Manager) switchAtStart(ctx context.Context, c Cluster) error {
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
		return m.switchToMember(ctx, foreign, configured)
	case foreign && !configured:
		return m.restartWithKey()
	}
	return nil
}

// ErrSwitched is the [ErrReset] of a gateway that the cluster of its --join has admitted.
var ErrSwitched = fmt.Errorf("%w to follow --join", ErrReset)

// switchToMember has a member that --join names admit this gateway's next key. Unless the credential is foreign, --join may
// well name this gateway's own cluster, so it tries once and ignores a failure.
func (m *Manager) switchToMember(ctx context.Context, foreign, configured bool) error {
	if !foreign {
		limited, stop := context.WithTimeout(ctx, ownKeyTimeout)
		defer stop()
		if err := m.trySwitch(limited); errors.Is(err, ErrReset) {
			return err
		}
		return nil
	}
	for logged := ""; ; {
		err := m.trySwitch(ctx)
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

// ownKeyTimeout bounds by how much --join delays the start of a gateway that has the key of its own cluster.
const ownKeyTimeout = 5 * time.Second

// trySwitch asks each member once. It returns ErrSwitched after an admission, and otherwise as joinError does.
func (m *Manager) trySwitch(ctx context.Context) error {
	targets, err := m.joinTargets(ctx)
	if len(targets) == 0 {
		return cmp.Or(err, errors.New("the join token names no gateway"))
	}
	results := make([]error, len(targets))
	for i, target := range targets {
		if results[i] = m.switchTo(ctx, target); errors.Is(results[i], ErrReset) {
			return ErrSwitched
		}
	}
	return m.joinError(targets, results)
}

func (m *Manager) switchTo(ctx context.Context, target joinTarget) error {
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
	if refusal := m.requestAdmission(ctx, switchTarget{addr: target.addr, credential: m.credential(target)}, next); refusal != nil {
		if m.cancelReset() != nil {
			return ErrReset // that start is refused, too, and reverts
		}
		return refusal
	}
	m.log.Warn("this gateway is alone and has no devices: it joins the cluster of --join", "at", target.addr, "saved", saved)
	return ErrReset
}

// ErrStartAnew says that the gateway has given up its cluster. The caller opens the same data directory again, with the same
// flags.
var ErrStartAnew = errors.New("the gateway starts as a new one")

// restartWithKey has the gateway start as if its data directory were empty.
func (m *Manager) restartWithKey() error {
	seed, _ := datadir.NewSeed()
	saved, err := m.scheduleReset(datadir.Reset{Seed: seed}, nil)
	if err != nil {
		return err
	}
	m.log.Warn("this gateway is alone and not configured: it gives up its cluster for that of --key", "saved", saved)
	return ErrStartAnew
}
