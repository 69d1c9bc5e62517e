package service

import (
	"context"
	"io"
	"slices"

	"gatemesh/node/api"
)

// Routes implements [api.Service]: it connects each operation to the method that answers it.
func (s *Service) Routes(r *api.Router) {
	s.deviceRoutes(r)
	s.gatewayRoutes(r)
	s.networkRoutes(r)
	s.accountRoutes(r)
	s.configRoutes(r)
	s.monitorRoutes(r)
}

func (s *Service) deviceRoutes(r *api.Router) {
	api.ServePage(r, api.ListDevices, s.pageOfDevices)
	api.Serve(r, api.ShowDevice, s.ShowDeviceWith)
	api.Serve(r, api.AddDevice, byInput(s.AddDevice))
	api.ServeEdit(r, api.ChangeDevice, s.ChangeDevice, s.ShowDevice)
	api.Serve(r, api.PingDevice, byRef(s.PingDevice))
	api.Serve(r, api.RekeyDevice, s.RekeyDevice)
	api.Serve(r, api.RenewDeviceFile, s.RenewDeviceFile)
	api.Serve(r, api.RemoveDevice, actionByRef(s.RemoveDevice))
	api.Serve(r, api.RestoreDevice, byRef(s.RestoreDevice))
	api.Serve(r, api.ListRemovedDevices, noInput(s.ListRemovedDevices))
	api.Serve(r, api.PlanDevices, byInput(s.PlanDevices))
	api.Serve(r, api.AddDevices, actionByInput(s.AddDevices))
	api.Serve(r, api.SetDetails, byInput(s.SetDetails))
	api.Serve(r, api.RemoveDevices, byInput(s.RemoveDevices))
	api.Serve(r, api.RestoreDevices, byInput(s.RestoreDevices))
	api.Serve(r, api.CheckFiles, byInput(s.CheckFiles))
	api.Serve(r, api.SelectDevices, byInput(s.SelectDevicesWith))
	api.Serve(r, api.ExportDevices, byInput(s.ExportDevices))
	api.Serve(r, api.ParseDevices, byInput(parseDevices))
	api.Serve(r, api.ShowProgress, noInput(s.ShowProgress))
	api.Serve(r, api.ShowDeviceFacets, noInput(s.ShowDeviceFacets))
	api.Serve(r, api.ListAddresses, noInput(s.ListAddresses))
	api.Serve(r, api.CreateInvitation, byInput(s.CreateInvitation))
	api.Serve(r, api.ListInvitations, noInput(s.ListInvitations))
	api.Serve(r, api.RevokeInvitation, actionByRef(s.RevokeInvitation))
	api.Serve(r, api.CreateEnrolKey, byInput(s.CreateEnrolKey))
	api.Serve(r, api.PrintEnrolKey, s.PrintEnrolKey)
	api.Serve(r, api.ListEnrolKeys, noInput(s.ListEnrolKeys))
	api.Serve(r, api.RevokeEnrolKey, actionByRef(s.RevokeEnrolKey))
	api.Serve(r, api.ListOwnDevices, noInput(s.ListOwnDevices))
	api.Serve(r, api.AddOwnDevice, byInput(s.AddOwnDevice))
	api.Serve(r, api.RemoveOwnDevice, actionByRef(s.RemoveOwnDevice))
	api.Serve(r, api.LogInDevice, byRef(s.LogInDevice))
	api.Serve(r, api.LogOutDevice, actionByRef(s.LogOutDevice))
	api.Serve(r, api.ImportServer, byInput(s.Import))
}

func (s *Service) gatewayRoutes(r *api.Router) {
	api.Serve(r, api.ListGateways, noInput(s.ListGateways))
	api.Serve(r, api.DrainGateway, byInput(s.Drain))
	api.Serve(r, api.ShowConnections, byRef(s.Connections))
	api.ServeEdit(r, api.ChangeGateway, s.ChangeGateway, func(ctx context.Context, ref string) (api.Gateway, error) {
		return s.ChangeGateway(ctx, ref, api.GatewayChange{})
	})
	api.Serve(r, api.SetRole, s.SetRole)
	api.Serve(r, api.RemoveGateway, byRef(s.RemoveGateway))
	api.Serve(r, api.ShowAdoptionCode, byInput(s.AdoptionCode))
	api.Serve(r, api.InspectGateway, byInput(s.InspectGateway))
	api.Serve(r, api.AddGateway, byInput(s.AddGateway))
	api.Serve(r, api.EvictGateway, s.EvictGateway)
	api.Serve(r, api.ListEvictions, noInput(s.ListEvictions))
	api.Serve(r, api.ReadmitGateway, byRef(s.ReadmitGateway))
	api.Serve(r, api.ResetGateway, byInput(s.ResetGateway))
	api.Serve(r, api.CreateToken, byInput(s.CreateToken))
	api.Serve(r, api.ListTokens, noInput(s.ListTokens))
	api.Serve(r, api.RevokeToken, byRef(s.RevokeToken))
	api.Serve(r, api.ShowKeyRing, noInput(s.KeyRing))
	api.Serve(r, api.DraftEpoch, s.DraftEpoch)
	api.Serve(r, api.RotateKey, s.RotateKey)
	api.Serve(r, api.RetireKey, s.RetireKey)
	api.Serve(r, api.ShowPolicy, noInput(s.ShowPolicy))
	api.Serve(r, api.SetPolicy, byInput(s.SetPolicy))
	api.Serve(r, api.Prefer, s.Prefer)
	api.Serve(r, api.RemovePreference, byRef(s.RemovePreference))
}

func (s *Service) networkRoutes(r *api.Router) {
	api.Serve(r, api.ListNetworks, noInput(s.ListNetworks))
	api.Serve(r, api.ShowNetwork, byRef(s.ShowNetwork))
	api.Serve(r, api.AddNetwork, byInput(s.AddNetwork))
	api.ServeEdit(r, api.ChangeNetwork, s.ChangeNetwork, s.ShowNetwork)
	api.Serve(r, api.RemoveNetwork, func(ctx context.Context, name string, q api.Removal) (api.None, error) {
		return nil, s.RemoveNetwork(ctx, name, q.Force)
	})
	api.Serve(r, api.ListRules, noInput(s.ListRules))
	api.Serve(r, api.ChangeRules, byInput(s.ChangeRules))
	api.Serve(r, api.TestRules, byInput(s.TestRules))
	api.Serve(r, api.TraceDevice, s.TraceDevice)
	api.Serve(r, api.ListAccess, byInput(s.ListAccess))
	api.Serve(r, api.ShowDNS, noInput(s.DNS))
	api.Serve(r, api.ShowLoginPolicy, noInput(s.ShowLoginPolicy))
	api.Serve(r, api.RequireLogin, byInput(s.RequireLogin))
}

func (s *Service) accountRoutes(r *api.Router) {
	api.Serve(r, api.ShowLoginMethods, noInput(s.LoginMethods))
	api.Serve(r, api.ShowCaller, func(ctx context.Context, _ string, _ api.None) (api.Caller, error) { return api.CallerOf(ctx), nil })
	api.ServeLogins(r, s)
	api.ServeOpenID(r, s)
	api.Serve(r, api.ListUsers, noInput(s.ListUsers))
	api.Serve(r, api.ListGroups, noInput(s.ListGroups))
	api.Serve(r, api.ListPeople, noInput(s.ListPeople))
	api.Serve(r, api.ShowPerson, byRef(s.ShowPerson))
	api.Serve(r, api.AddUser, byInput(s.AddUser))
	api.Serve(r, api.SetPassword, func(ctx context.Context, name string, p api.Password) (api.None, error) {
		return nil, s.SetPassword(ctx, name, p)
	})
	api.Serve(r, api.RemoveUser, actionByRef(s.RemoveUser))
	api.ServeEdit(r, api.ChangeUser, s.ChangeUser, s.userByName)
	api.Serve(r, api.RenewRecoveryCodes, byRef(s.RenewRecoveryCodes))
	api.Serve(r, api.CreateLoginLink, byRef(s.CreateLoginLink))
	api.Serve(r, api.ListLogins, noInput(s.ListLogins))
	api.Serve(r, api.RevokeLogin, actionByRef(s.RevokeLogin))
	api.Serve(r, api.ChangeOwnPassword, actionByInput(s.ChangeOwnPassword))
	api.Serve(r, api.NewTOTP, noInput(s.NewTOTP))
	api.Serve(r, api.SetTOTP, byInput(s.SetTOTP))
	api.Serve(r, api.RenewOwnRecoveryCodes, byInput(s.RenewOwnRecoveryCodes))
	api.Serve(r, api.CreateAPIToken, byInput(s.CreateAPIToken))
	api.Serve(r, api.ListAPITokens, noInput(s.ListAPITokens))
	api.Serve(r, api.RevokeAPIToken, actionByRef(s.RevokeAPIToken))
	api.Serve(r, api.ShowDirectory, noInput(s.Directory))
	api.ServeEdit(r, api.SetDirectory, byInput(s.SetDirectory), func(ctx context.Context, _ string) (api.Directory, error) {
		return s.Directory(ctx)
	})
	api.Serve(r, api.TestDirectory, byInput(s.TestDirectory))
	api.Serve(r, api.SetupLink, noInput(s.SetupLink))
	api.Serve(r, api.JoinCluster, byInput(s.JoinCluster))
	api.Serve(r, api.ShowAuthority, noInput(s.Authority))
}

func (s *Service) configRoutes(r *api.Router) {
	api.Serve(r, api.ListSettings, noInput(s.ListSettings))
	api.ServeEdit(r, api.ChangeSettings, byInput(s.ChangeSettings), func(ctx context.Context, _ string) (map[string]string, error) {
		return s.settingValues(ctx)
	})
	api.Serve(r, api.ExportConfig, withSecrets(s.Config))
	api.Serve(r, api.ApplyConfig, byInput(s.ApplyConfig))
	api.Serve(r, api.ShowGatewayConfig, withSecrets(s.GatewayConfig))
	api.Serve(r, api.ListConflicts, noInput(s.ListConflicts))
	api.Serve(r, api.ResolveConflict, s.ResolveConflict)
	api.Serve(r, api.SyncStatus, noInput(s.SyncStatus))
	api.Serve(r, api.Resync, byRef(s.Resync))
	api.Backup.Serve(r, func(ctx context.Context, _ api.None, w io.Writer) error { return s.Backup(ctx, w) })
	api.Serve(r, api.Restore, byInput(s.Restore))
	api.Serve(r, api.RestoreObjects, byInput(s.RestoreObjects))
	api.EncryptedBackup.Serve(r, s.EncryptedBackup)
	api.Serve(r, api.RestoreEncrypted, byInput(s.RestoreEncrypted))
}

func (s *Service) monitorRoutes(r *api.Router) {
	api.Serve(r, api.ShowStatus, noInput(s.Status))
	api.Serve(r, api.ShowClusterKey, noInput(s.ClusterKey))
	api.Serve(r, api.ShowOverview, noInput(s.Overview))
	api.Serve(r, api.ListLoad, noInput(s.Load))
	api.Serve(r, api.ListLinks, noInput(s.ListLinks))
	api.Serve(r, api.Doctor, noInput(s.Doctor))
	api.Monitor.Serve(r, s.Monitor)
	api.Watch.Serve(r, s.Watch)
	api.Serve(r, api.ShowHistory, byInput(s.History))
	api.Serve(r, api.ListFlows, byInput(s.ListFlows))
	api.Serve(r, api.ListAudit, byInput(s.ListAudit))
	api.Serve(r, api.VerifyAudit, noInput(s.VerifyAudit))
	api.Serve(r, api.ListAlerts, byInput(s.ListAlerts))
	api.Serve(r, api.ListAlertRules, noInput(s.ListAlertRules))
	api.Serve(r, api.ChangeAlertRule, s.ChangeAlertRule)
	api.Serve(r, api.ListReceivers, noInput(s.ListReceivers))
	api.Serve(r, api.AddReceiver, byInput(s.AddReceiver))
	api.Serve(r, api.ChangeReceiver, s.ChangeReceiver)
	api.Serve(r, api.RemoveReceiver, actionByRef(s.RemoveReceiver))
	api.Serve(r, api.TestReceivers, byInput(s.TestReceivers))
	api.Serve(r, api.ListSilences, noInput(s.ListSilences))
	api.Serve(r, api.AddSilence, byInput(s.AddSilence))
	api.Serve(r, api.RemoveSilence, actionByRef(s.RemoveSilence))
	api.ServeMetrics(r, s.Metrics)
	api.Serve(r, api.Diagnostics, byInput(s.Diagnostics))
}

// handler is the function that [api.Serve] takes. The functions below adapt methods with fewer parameters or results.
type handler[In, Out any] = func(ctx context.Context, ref string, in In) (Out, error)

func noInput[Out any](f func(context.Context) (Out, error)) handler[api.None, Out] {
	return func(ctx context.Context, _ string, _ api.None) (Out, error) { return f(ctx) }
}

func byRef[Out any](f func(context.Context, string) (Out, error)) handler[api.None, Out] {
	return func(ctx context.Context, ref string, _ api.None) (Out, error) { return f(ctx, ref) }
}

func byInput[In, Out any](f func(context.Context, In) (Out, error)) handler[In, Out] {
	return func(ctx context.Context, _ string, in In) (Out, error) { return f(ctx, in) }
}

func actionByRef(f func(context.Context, string) error) handler[api.None, api.None] {
	return func(ctx context.Context, ref string, _ api.None) (api.None, error) { return nil, f(ctx, ref) }
}

func actionByInput[In any](f func(context.Context, In) error) handler[In, api.None] {
	return func(ctx context.Context, _ string, in In) (api.None, error) { return nil, f(ctx, in) }
}

func withSecrets[Out any](f func(context.Context, bool) (Out, error)) handler[api.SecretsQuery, Out] {
	return func(ctx context.Context, _ string, q api.SecretsQuery) (Out, error) { return f(ctx, q.Secrets) }
}

// pageOfDevices serves [api.ListDevices]. An empty query gets current traffic counters, and any other query gets cached
// counters.
func (s *Service) pageOfDevices(ctx context.Context, q api.DeviceQuery) ([]api.Device, int, error) {
	if q != (api.DeviceQuery{}) {
		return s.SearchDevices(ctx, q)
	}
	all, err := s.ListDevices(ctx)
	return all, len(all), err
}

func (s *Service) userByName(ctx context.Context, name string) (api.User, error) {
	all, err := s.ListUsers(ctx)
	if i := slices.IndexFunc(all, func(u api.User) bool { return u.Name == name }); i >= 0 {
		return all[i], err
	} else if err == nil {
		err = api.Errorf(api.NotFound, "`gatemesh user list` lists them", "no user is called %q", name)
	}
	return api.User{}, err
}
