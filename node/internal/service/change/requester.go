package change

import (
	"context"
	"fmt"
	"net/netip"
	"sync"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/access"
	"gatemesh/node/internal/rules"
)

// Requester is the author of a change, and the request by which the author asks for it. The zero value is the gateway
// itself.
type Requester struct {
	Rights rules.Rights
	From   netip.Addr     // the requester's address; zero on the control socket
	To     netip.AddrPort // where the request has arrived
	Impact *api.Impact    // receives the warnings; nil: nobody would read them

	execution  *rpc.Execution // nil: the request has no idempotency key
	repeatable bool           // see WithoutKey
}

// RequesterOf returns what the transport knows about a request of the API.
func RequesterOf(ctx context.Context) Requester {
	caller := api.CallerOf(ctx)
	return Requester{
		Rights: rules.Rights{Role: caller.Role},
		From:   caller.Address,
		To:     caller.Local,
		Impact: api.ImpactOf(ctx),

		execution: rpc.ExecutionOf(ctx),
	}
}

// OwnerOf is like RequesterOf, for a caller who writes a device of their own. The rights are those of the role user, or
// of the creator of the caller's invitation. Such a caller gets no warnings, which would name other devices.
func OwnerOf(ctx context.Context, own access.OwnDevices) Requester {
	by := RequesterOf(ctx)
	by.Impact = nil
	by.Rights = rules.Rights{Role: api.RoleUser, Owner: api.CallerOf(ctx).ID}
	if own.Invited != "" {
		by.Rights = rules.Rights{Role: own.InviterRole}
	}
	return by
}

// WithoutKey returns the requester without its idempotency key. It is for writes that can be repeated without harm. A
// request may make any number of those.
func (r Requester) WithoutKey() Requester {
	r.execution = nil
	r.repeatable = true
	return r
}

// newAttempt returns [cluster.WriteOptions.Attempt] for a change of the requester.
func (r Requester) newAttempt() *cluster.Attempt {
	switch {
	case r.repeatable:
		return nil
	case r.execution == nil:
		return new(cluster.Attempt)
	}
	return &cluster.Attempt{Key: cluster.IdempotencyKey(r.execution.Request)}
}

// Privileges returns the privileges of some rights, or nil for an administrator and on the control socket.
func (c *Committer) Privileges(r rules.Rights) (*rules.Privileges, error) {
	if rules.IsUnlimited(r.Role) {
		return nil, nil
	}
	current, err := c.cfg.Rules.Current()
	if err != nil {
		return nil, err
	}
	isNamed, err := c.cfg.Store.NamedByRules()
	if err != nil {
		return nil, err
	}
	tagRoles, err := model.ParseTagRoles(c.cfg.Store.AdminSetting(model.SettingTagRoles))
	if err != nil {
		return nil, fmt.Errorf("setting %s: %w", model.SettingTagRoles, err)
	}
	return &rules.Privileges{
		Rights:   r,
		Compiled: current,
		Named:    current.NamedEnds(),
		TagRoles: tagRoles,
		IsNamed:  isNamed,
		RoleOf:   c.cfg.Access.RolesOfPeople(),
		People:   sync.OnceValues(c.cfg.Access.People),
	}, nil
}

// authorOf returns the author with some rights. If the privileges cannot be read, devices can only be disabled and
// removed. Only the control socket can take away the last administrator. People in a directory do not count as
// administrators, because their server may be down.
func (c *Committer) authorOf(r rules.Rights) cluster.Author {
	a := cluster.Author{KeepsAdmin: r.Role != ""}
	switch p, err := c.Privileges(r); {
	case err != nil:
		a.MayWrite = func(_, _ model.Device) error { return err }
	case p != nil:
		a.NameSource = cluster.NamedByPerson
		a.IsOperator = r.Role == api.RoleOperator && r.Owner == ""
		a.HasGroups = len(p.Compiled.Entrusted) > 0
		a.MayWrite = p.MayWrite
	}
	return a
}

// CheckAhead returns the error with which the store would refuse a later write of the devices. It is for requests that
// write no device themselves, but prepare such a write.
func (c *Committer) CheckAhead(by Requester, action string, devices ...model.Device) error {
	p, err := c.Privileges(by.Rights)
	for i := 0; err == nil && i < len(devices); i++ {
		err = p.MayHaveMade(action, devices[i])
	}
	return err
}

// PossibleOwners returns the people whom a requester may look up as the owner of a device.
func (c *Committer) PossibleOwners(by Requester) (model.People, error) {
	p, err := c.Privileges(by.Rights)
	switch {
	case err != nil:
		return nil, err
	case p == nil:
		return c.cfg.Access.People()
	}
	return p.EntrustedPeople()
}

// OwnerFinder returns a function that finds one of PossibleOwners by ID or name. Its error does not tell an operator
// whether another person exists.
func (c *Committer) OwnerFinder(by Requester) func(ref string) (model.Person, error) {
	readPeople := sync.OnceValues(func() (model.People, error) { return c.PossibleOwners(by) })
	return func(ref string) (model.Person, error) {
		people, err := readPeople()
		if err != nil {
			return model.Person{}, err
		}
		p, err := rules.PersonByRef(people, ref)
		if fault.CodeOf(err) == fault.NotFound && !rules.IsUnlimited(by.Rights.Role) {
			return p, fault.Errorf(fault.NotFound,
				"a person in a directory must log in once; an administrator entrusts groups with the setting "+model.SettingOperatorGroups,
				"no person who is entrusted to operators is called %.70q", ref)
		}
		return p, err
	}
}

// Adding returns the options for adding a device, of which only the tags, the owner and the networks matter. Without
// these no rule can select the device, so that many such devices can enrol at once.
func Adding(d model.Device) Options {
	o := Options{Force: true, NoConfirmation: true}
	if d.Tags == "" && d.OwnerID == "" && !d.IsRouter() {
		o.Guard = Direct
	}
	return o
}
