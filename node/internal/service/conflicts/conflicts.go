package conflicts

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/fault"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
	"gatemesh/node/internal/service/change"
	"gatemesh/node/internal/service/members"
	"gatemesh/node/internal/service/request"
)

// ListConflicts implements [api.ListConflicts].
func (s *Service) ListConflicts(context.Context) ([]api.Conflict, error) {
	names := s.store.GatewayNames()
	all, err := s.store.Conflicts()
	out := make([]api.Conflict, 0, len(all))
	for _, c := range all {
		out = append(out, conflict(c, names))
	}
	return out, err
}

// Index holds the conflicts, the oldest first, and their IDs by device.
type Index struct {
	All      []cluster.Conflict
	ByDevice map[model.Key][]string
}

// NewIndex returns the Index of the conflicts. It keeps the slice.
func NewIndex(all []cluster.Conflict) Index {
	x := Index{all, map[model.Key][]string{}}
	for _, c := range all {
		for _, id := range c.Devices() {
			if k, err := model.ParseKey(id); err == nil {
				x.ByDevice[k] = append(x.ByDevice[k], c.ID)
			}
		}
	}
	return x
}

// Index returns the conflict index. It is cached until the store changes, because building it scans all device
// names.
func (s *Service) Index(ctx context.Context) (Index, error) {
	return s.conflicts.Get(ctx, s.cfg.Changes.StoreVersion(), 24*time.Hour, func() (Index, error) {
		all, err := s.store.Conflicts()
		return NewIndex(all), err
	})
}

// checkConflicts reports each conflict until an administrator has resolved it. Every `device add` changes the devices
// and requests the status, so a change of devices alone does not end the time for which the result is cached.
func (s *Service) checkConflicts() []api.Check {
	ctx := context.Background()
	x, err := s.reportedConflicts.Get(ctx, s.cfg.Changes.StoreVersion().Other, 0, func() (Index, error) {
		return s.Index(ctx)
	})
	if err != nil {
		return problem.Failed("conflicts", err)
	}
	all := slices.Concat(checkDropped(x.All), checkKept(x.All), checkHeld(x.All))
	for _, c := range x.All {
		if c.Reason.HasChanges() {
			continue
		}
		if c.Reason == cluster.StoreReplaced {
			all = append(all, replacedStoreProblem(c))
			continue
		}
		text := fmt.Sprintf("conflict about %s %q: different gateways made concurrent changes, and one is not in effect",
			c.Ref.Kind, cmp.Or(c.Name, c.Ref.ID))
		all = append(all,
			problem.Conflict.About(c.ID, text, "`gatemesh cluster conflicts` shows both changes, and lets you choose"))
	}
	return all
}

func replacedStoreProblem(c cluster.Conflict) api.Check {
	return problem.StoreReplaced.About(c.ID,
		fmt.Sprintf("%s replaced its damaged store at %s: changes that had reached no other gateway are lost, which may include revocations",
			cmp.Or(c.Name, c.Ref.ID), c.Other.At.Format(time.RFC3339)),
		fmt.Sprintf("repeat the changes that are missing in `gatemesh audit`, then dismiss this with `gatemesh cluster conflicts resolve %.8s`",
			c.ID))
}

// checkDropped reports the dropped revocations as one problem, and the other dropped changes as another. There may be
// thousands.
func checkDropped(conflicts []cluster.Conflict) (found []api.Check) {
	const hint = "`gatemesh cluster conflicts` lists them; apply those that you recognise, and dismiss the others, which may be forged"
	var revocations, others []string
	for _, c := range conflicts {
		switch name := c.Ref.Kind + " " + cmp.Or(c.Name, c.Ref.ID); {
		case c.Revokes:
			revocations = append(revocations, name)
		case c.Reason == cluster.Dropped:
			others = append(others, name)
		}
	}
	if len(revocations) > 0 {
		found = append(found, problem.RevocationDropped.New(fmt.Sprintf(
			"changes that may have revoked access were dropped when the keys were replaced, and are not in effect (%d): %s",
			len(revocations), api.NameFew(revocations)), hint))
	}
	if len(others) > 0 {
		found = append(found, problem.Conflict.About(string(cluster.Dropped), fmt.Sprintf(
			"changes were dropped when the keys were replaced, and are not in effect (%d): %s",
			len(others), api.NameFew(others)), hint))
	}
	return found
}

// checkKept reports all kept restrictions as one problem.
func checkKept(conflicts []cluster.Conflict) []api.Check {
	objects := objectsOf(withReason(conflicts, cluster.Kept))
	if len(objects) == 0 {
		return nil
	}
	return []api.Check{problem.Conflict.About(string(cluster.Kept),
		fmt.Sprintf("restrictions were kept when the keys were replaced, and may be forged (%d): %s",
			len(objects), api.NameFew(objects)),
		"`gatemesh cluster conflicts` lists them; resolve those that you recognise, and end the others with `gatemesh cluster conflicts undo`")}
}

// checkHeld reports all held changes as one problem.
func checkHeld(conflicts []cluster.Conflict) []api.Check {
	objects := objectsOf(withReason(conflicts, cluster.Held))
	if len(objects) == 0 {
		return nil
	}
	return []api.Check{problem.Conflict.About(string(cluster.Held),
		fmt.Sprintf("changes of a gateway that was away for over 30 days would give access, and are held back (%d): %s",
			len(objects), api.NameFew(objects)),
		"`gatemesh cluster conflicts` lists them; dismiss those that you do not want, and take the others with `gatemesh cluster conflicts accept`")}
}

func withReason(conflicts []cluster.Conflict, reason cluster.Reason) []cluster.Conflict {
	return slices.DeleteFunc(slices.Clone(conflicts), func(c cluster.Conflict) bool { return c.Reason != reason })
}

// objectsOf names the objects of conflicts, sorted and each once.
func objectsOf(conflicts []cluster.Conflict) (objects []string) {
	for _, c := range conflicts {
		objects = append(objects, c.Ref.Kind+" "+cmp.Or(c.Name, c.Ref.ID))
	}
	slices.Sort(objects)
	return slices.Compact(objects)
}

// UndoKept implements [api.UndoKept].
func (s *Service) UndoKept(ctx context.Context) (api.Resolved, error) {
	return s.takeOthers(ctx, cluster.Kept)
}

// AcceptHeld implements [api.AcceptHeld].
func (s *Service) AcceptHeld(ctx context.Context) (api.Resolved, error) {
	return s.takeOthers(ctx, cluster.Held)
}

// takeOthers takes the other side of all conflicts with a reason.
func (s *Service) takeOthers(ctx context.Context, reason cluster.Reason) (api.Resolved, error) {
	all, err := s.store.Conflicts()
	if err != nil {
		return api.Resolved{}, err
	}
	all = withReason(all, reason)

	o := change.Options{Force: true, NoConfirmation: true}
	err = s.cfg.Committer.Commit(ctx, change.RequesterOf(ctx), o, func(w cluster.Writer) error {
		return w.TakeOthers(ctx, all)
	})
	if err != nil {
		return api.Resolved{}, err
	}
	s.log.Info("conflicts resolved", "reason", reason, "count", len(all), "take", api.TakeOther)

	names := s.store.GatewayNames()
	out := api.Resolved{Conflicts: make([]api.Conflict, 0, len(all))}
	for _, c := range all {
		out.Conflicts = append(out.Conflicts, conflict(c, names))
	}
	return out, nil
}

// ResolveConflict implements [api.ResolveConflict].
func (s *Service) ResolveConflict(ctx context.Context, id string, r api.Resolution) (api.Conflict, error) {
	if r.Take != api.TakeWinner && r.Take != api.TakeOther {
		return api.Conflict{}, fault.Errorf(fault.Invalid, "choose winner or other",
			"%q is not a valid choice for a conflict", r.Take)
	}
	names := s.store.GatewayNames()
	c, _ := s.store.FindConflict(id) // the write reports the error
	o := change.Options{Force: true, NoConfirmation: true}
	if c.Revokes || r.Take == api.TakeWinner {
		o.Guard = change.Counted
	}
	err := s.cfg.Committer.Commit(ctx, change.RequesterOf(ctx), o, func(w cluster.Writer) error {
		_, err := w.ResolveConflict(ctx, id, r.Take == api.TakeOther)
		return err
	})
	var exists *cluster.ExistsError
	switch {
	case errors.As(err, &exists):
		return api.Conflict{}, fault.Errorf(fault.Exists,
			"rename that device first, or keep the current value (the winner)", "%v", err)
	case errors.Is(err, model.ErrNotFound):
		return api.Conflict{}, fault.Errorf(fault.NotFound, "`gatemesh cluster conflicts` lists them",
			"no conflict has an id that begins with %q", id)
	case err != nil:
		return api.Conflict{}, request.DeviceError(id, err)
	}
	s.log.Info("conflict resolved", "id", c.ID, "kind", c.Ref.Kind, "object", c.Ref.ID, "field", c.Field,
		"take", r.Take)
	return conflict(c, names), nil
}

// conflict converts a conflict to its API form, omitting secret values.
func conflict(c cluster.Conflict, names map[gateway.ID]string) api.Conflict {
	return api.Conflict{
		ID:      c.ID,
		Reason:  string(c.Reason),
		Kind:    c.Ref.Kind,
		Object:  c.Ref.ID,
		Name:    cmp.Or(c.Name, c.Ref.ID),
		Field:   c.Field,
		IDs:     c.IDs,
		Stands:  side(c.Stands, names),
		Other:   side(c.Other, names),
		Changes: c.Changes,
		Revokes: c.Revokes,
	}
}

func side(s cluster.ConflictSide, names map[gateway.ID]string) api.ConflictSide {
	out := api.ConflictSide{Value: s.Text, Secret: s.Secret}
	if s.Omitted && !s.Secret { // an empty value would read as a deletion
		out.Value = "(too large to keep)"
	}
	if s.Node.IsZero() {
		return out
	}
	out.Gateway = members.Name(s.Node, names)
	out.At = &s.At
	return out
}

// ListAddresses implements [api.ListAddresses].
func (s *Service) ListAddresses(context.Context) ([]api.Address, error) {
	names := s.store.GatewayNames()
	conflicts, err := s.store.AddressConflicts()
	if err != nil {
		return nil, err
	}
	contested := map[netip.Addr]bool{}
	out := []api.Address{}
	for _, c := range conflicts {
		contested[c.Address] = true
		why := "oldest assignment"
		if !c.Keeps {
			why = "another device was assigned the address earlier and keeps it; this device will get a new address"
		}
		why += fmt.Sprintf(" (%s, by %s)", c.At.Format(time.RFC3339), members.Name(c.By, names))
		out = append(out, api.Address{
			Address:   c.Address.String(),
			Device:    c.Name,
			ID:        model.KeyString(c.Device),
			Keeps:     c.Keeps,
			Contested: true,
			Why:       why,
		})
	}
	for _, d := range s.store.Devices() {
		for _, a := range d.Addresses {
			if contested[a] {
				continue
			}
			out = append(out, api.Address{
				Address: a.String(),
				Device:  d.Name,
				ID:      model.KeyString(d.Key),
				Keeps:   true,
				Why:     "no other device has it",
			})
		}
	}
	slices.SortStableFunc(out, func(a, b api.Address) int {
		x, _ := netip.ParseAddr(a.Address)
		y, _ := netip.ParseAddr(b.Address)
		return cmp.Or(x.Compare(y), cmp.Compare(b2i(b.Keeps), b2i(a.Keeps)), strings.Compare(a.ID, b.ID))
	})
	return out, nil
}

func b2i(b bool) int {
	if b {
		return 1
	}
	return 0
}

// ShowConflict implements [api.ShowConflict].
func (s *Service) ShowConflict(ctx context.Context, ref string) (api.Conflict, error) {
	all, err := s.ListConflicts(ctx)
	if err != nil {
		return api.Conflict{}, err
	}
	return request.FindObject(all, "conflict", ref, func(x api.Conflict) (string, string) { return "", x.ID })
}
