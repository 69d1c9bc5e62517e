package service

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

// KeyRing implements [api.ShowKeyRing].
func (s *Service) KeyRing(context.Context) (api.KeyRing, error) {
	r, err := s.store.Keyring()
	if err != nil {
		return api.KeyRing{}, err
	}
	names, err := s.store.GatewayNames()
	if err != nil {
		return api.KeyRing{}, err
	}
	members, err := s.membership.Members()
	if err != nil {
		return api.KeyRing{}, err
	}
	online := s.membership.Alive()
	out := api.KeyRing{Gateway: s.membership.Self().Name, Keys: []api.Key{}, Status: []api.KeyStatus{}}
	for _, kind := range cluster.KeyKinds {
		t := cluster.NextRotationStep(&r, kind, s.self, members, func(m cluster.GatewayID) bool { return online[m] })
		status := api.KeyStatus{Kind: string(kind), Rotating: len(t.Accept) > 1, WaitingFor: []api.KeyWait{}}
		for _, m := range t.WaitsFor {
			status.WaitingFor = append(status.WaitingFor, api.KeyWait{Name: names[m], ID: m.String(), Online: online[m]})
		}
		out.Status = append(out.Status, status)
		state := api.KeyNew
		for _, k := range t.Accept {
			if k.ID == t.Use {
				state = api.KeyInUse
			}
			out.Keys = append(out.Keys, showKey(k, state, &r, members, names))
			if k.ID == t.Use {
				state = api.KeyOld
			}
		}
	}
	out.WireGuard, err = s.wireGuardKeys()
	return out, err
}

func showKey(k cluster.SharedKey, state string, r *cluster.Keyring, members []cluster.GatewayID, names map[cluster.GatewayID]string) api.Key {
	out := api.Key{
		Kind: string(k.Kind), ID: k.ID.String(), State: state, Of: len(members), Urgent: k.Urgent, Skipped: []string{},
	}
	if k.Generation > 0 {
		made := k.Made.Truncate(time.Second)
		out.Made, out.By = &made, cmp.Or(names[k.By], k.By.String())
	}
	for _, m := range k.Skipped {
		out.Skipped = append(out.Skipped, cmp.Or(names[m], m.String()))
	}
	for _, m := range members {
		h, said := r.Status[m][k.Kind]
		if slices.Contains(h.Accepts, k.ID) || !said && k.Generation == 0 {
			out.Held++
		}
		if h.Uses == k.ID || !said && k.Generation == 0 {
			out.Used++
		}
	}
	return out
}

// RotateKey implements [api.RotateKey].
func (s *Service) RotateKey(ctx context.Context, kind string, q api.Rotation) (api.KeyRing, error) {
	k := cluster.KeyKind(kind)
	if k == cluster.WireGuardKey {
		return s.rotateWireGuardKey(ctx, q)
	}
	if !slices.Contains(cluster.KeyKinds, k) {
		return api.KeyRing{}, api.Errorf(api.Invalid, "name gossip, cluster or wireguard", "there are no keys of kind %q", kind)
	}
	members, err := s.membership.Members()
	if err != nil {
		return api.KeyRing{}, err
	}
	var skip []cluster.GatewayID
	for _, ref := range q.Skip {
		g, err := s.store.FindGateway(ref)
		if err != nil {
			return api.KeyRing{}, gatewayError(ref, err)
		}
		if g.Node == s.self || !slices.Contains(members, g.Node) {
			hint := "name a member that is offline; `gatemesh key status` shows which gateways are waited for"
			return api.KeyRing{}, api.Errorf(api.Invalid, hint, "%s cannot be skipped", g.Name)
		}
		skip = append(skip, g.Node)
	}
	r, err := s.store.Keyring()
	if err != nil {
		return api.KeyRing{}, err
	}
	if held := r.Of(k); len(skip) > 0 && len(held) > 1 {
		err = s.store.SkipMembers(ctx, held[0].ID, skip...)
	} else {
		_, err = s.store.RotateKey(ctx, k, false, skip...)
	}
	var limit *cluster.LimitError
	if errors.As(err, &limit) {
		hint := "wait for the gateways that `gatemesh key status` names, or skip them with --force"
		return api.KeyRing{}, api.Errorf(api.Unavailable, hint, "%d %s keys are valid already", cluster.MaxKeys, kind)
	}
	if err != nil {
		return api.KeyRing{}, err
	}
	return s.KeyRing(ctx)
}
