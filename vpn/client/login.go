package client

import (
	"context"
	"time"

	"gatemesh/internal/loop"
	"gatemesh/vpn/client/control"
)

const (
	// loginWarning is how long before the end of a login the client warns. A short login gets a quarter of its
	// lifetime.
	loginWarning = 15 * time.Minute
	// loginPoll is the longest wait for the warning, because timers stop while the device sleeps.
	loginPoll = time.Minute
)

// LoginStatus is the state of a device that needs a login of its owner.
type LoginStatus struct {
	Until *time.Time `json:"until"`          // nil: the device is locked
	Link  string     `json:"link,omitempty"` // where the owner logs in, or renews the login
}

// addLogin adds the login state to a status. A tunnel that answers but is locked does not count as connected.
func (s *Status) addLogin(l control.Login) {
	if l.Lifetime == 0 {
		return
	}
	s.Login = &LoginStatus{Link: l.Link}
	if !l.Locked() {
		s.Login.Until = new(time.Unix(l.Until, 0))
	} else if s.State == Connected {
		s.State = LoginRequired
		s.Reason = "the tunnel leads only to the login page until the device's owner has logged in"
	}
}

// warningTime returns when the client warns of the end of a login.
func warningTime(l control.Login) time.Time {
	return time.Unix(l.Until, 0).Add(-min(loginWarning, time.Duration(l.Lifetime)*time.Second/4))
}

// watchLogin tells the user when the device is locked, unlocked, or about to be locked, until ctx is done. It starts
// with the first fetched configuration, because the saved login state may be outdated.
func (a *Client) watchLogin(ctx context.Context) {
	var known control.Login
	var warned bool
	for due := (<-chan time.Time)(nil); loop.Wait(ctx, a.fetched, due); {
		l := a.store.State().Config.Login
		if l.Until != known.Until || l.Locked() != known.Locked() {
			a.announceLogin(l, known)
			warned = false
		}
		known = l
		due = nil
		if l.Until == 0 || warned {
			continue
		}
		if wait := warningTime(l).Sub(a.options.Now()); wait > 0 {
			due = time.After(min(wait, loginPoll))
			continue
		}
		a.log.Warn("the login ends soon; log in again to stay connected",
			"until", time.Unix(l.Until, 0), "link", l.Link)
		warned = true
	}
}

// announceLogin reports that the login state has changed from before to l.
func (a *Client) announceLogin(l, before control.Login) {
	switch {
	case l.Locked():
		a.log.Warn("log in to connect; until then the tunnel leads only to the login page", "link", l.Link)
		if l.Link != "" && a.options.OpenLink != nil {
			if err := a.options.OpenLink(l.Link); err != nil {
				a.log.Info("cannot open a browser; open the link yourself", "error", err)
			}
		}
	case l.Until != 0:
		a.log.Info("logged in", "until", time.Unix(l.Until, 0))
	case before.Lifetime != 0:
		a.log.Info("the device no longer needs a login")
	}
}
