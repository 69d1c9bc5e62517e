package service

import (
	"context"
	"io"

	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/monitor/metrics"
)

// Routes implements [rpc.Service]: it connects each operation to the method that answers it.
func (s *Service) Routes(r *rpc.Router) {
	s.deviceRoutes(r)
	s.gatewayRoutes(r)
	s.networkRoutes(r)
	s.accountRoutes(r)
	s.configRoutes(r)
	s.monitorRoutes(r)
}

func (s *Service) deviceRoutes(r *rpc.Router) {
	rpc.ServePage(r, api.ListDevices, s.pageOfDevices)
	rpc.Serve(r, api.ShowDevice, s.ShowDeviceWith)
	rpc.Serve(r, api.AddDevice, byInput(s.AddDevice))
	rpc.ServeEdit(r, api.ChangeDevice, s.ChangeDevice, s.ShowDevice)
	rpc.Serve(r, api.PingDevice, byRef(s.PingDevice))
	rpc.Serve(r, api.RekeyDevice, s.RekeyDevice)
	rpc.Serve(r, api.RenewDeviceFile, s.RenewDeviceFile)
	rpc.Serve(r, api.RemoveDevice, actionByRef(s.RemoveDevice))
	rpc.Serve(r, api.RestoreDevice, byRef(s.RestoreDevice))
	rpc.Serve(r, api.ListRemovedDevices, noInput(s.ListRemovedDevices))
	rpc.Serve(r, api.PlanDevices, byInput(s.PlanDevices))
	rpc.Serve(r, api.AddDevices, actionByInput(s.AddDevices))
	rpc.Serve(r, api.SetDetails, byInput(s.SetDetails))
	rpc.Serve(r, api.RemoveDevices, byInput(s.RemoveDevices))
	rpc.Serve(r, api.RestoreDevices, byInput(s.RestoreDevices))
	rpc.Serve(r, api.CheckFiles, byInput(s.CheckFiles))
	rpc.Serve(r, api.SelectDevices, byInput(s.SelectDevicesWith))
	rpc.Serve(r, api.ExportDevices, byInput(s.ExportDevices))
	rpc.Serve(r, api.ParseDevices, byInput(parseDevices))
	rpc.Serve(r, api.ShowProgress, noInput(s.ShowProgress))
	rpc.Serve(r, api.ShowDeviceFacets, noInput(s.ShowDeviceFacets))
	rpc.Serve(r, api.ListAddresses, noInput(s.ListAddresses))
	rpc.Serve(r, api.CreateInvitation, byInput(s.CreateInvitation))
	rpc.Serve(r, api.ListInvitations, noInput(s.ListInvitations))
	rpc.Serve(r, api.ShowInvitation, byRef(s.ShowInvitation))
	rpc.Serve(r, api.RevokeInvitation, actionByRef(s.RevokeInvitation))
	rpc.Serve(r, api.CreateEnrolKey, byInput(s.CreateEnrolKey))
	rpc.Serve(r, api.PrintEnrolKey, s.PrintEnrolKey)
	rpc.Serve(r, api.ListEnrolKeys, noInput(s.ListEnrolKeys))
	rpc.Serve(r, api.ShowEnrolKey, byRef(s.ShowEnrolKey))
	rpc.Serve(r, api.RevokeEnrolKey, actionByRef(s.RevokeEnrolKey))
	rpc.Serve(r, api.ListOwnDevices, noInput(s.ListOwnDevices))
	rpc.Serve(r, api.ShowOwnDevice, byRef(s.ShowOwnDevice))
	rpc.Serve(r, api.AddOwnDevice, byInput(s.AddOwnDevice))
	rpc.Serve(r, api.RemoveOwnDevice, actionByRef(s.RemoveOwnDevice))
	rpc.Serve(r, api.LogInDevice, byRef(s.LogInDevice))
	rpc.Serve(r, api.LogOutDevice, actionByRef(s.LogOutDevice))
	rpc.Serve(r, api.ImportServer, byInput(s.Import))
}

func (s *Service) gatewayRoutes(r *rpc.Router) {
	rpc.Serve(r, api.ListGateways, noInput(s.ListGateways))
	rpc.Serve(r, api.ShowGateway, byRef(s.ShowGateway))
	rpc.Serve(r, api.DrainGateway, byInput(s.Drain))
	rpc.Serve(r, api.ShowConnections, byRef(s.Connections))
	rpc.ServeEdit(r, api.ChangeGateway, s.ChangeGateway, s.ShowGateway)
	rpc.Serve(r, api.SetRole, s.SetRole)
	rpc.Serve(r, api.RemoveGateway, byRef(s.RemoveGateway))
	rpc.Serve(r, api.ShowAdoptionCode, byInput(s.AdoptionCode))
	rpc.Serve(r, api.InspectGateway, byInput(s.InspectGateway))
	rpc.Serve(r, api.AddGateway, byInput(s.AddGateway))
	rpc.Serve(r, api.EvictGateway, s.EvictGateway)
	rpc.Serve(r, api.ListEvictions, noInput(s.ListEvictions))
	rpc.Serve(r, api.ReadmitGateway, byRef(s.ReadmitGateway))
	rpc.Serve(r, api.ResetGateway, byInput(s.ResetGateway))
	rpc.Serve(r, api.CreateToken, byInput(s.CreateToken))
	rpc.Serve(r, api.ListTokens, noInput(s.ListTokens))
	rpc.Serve(r, api.ShowToken, byRef(s.ShowToken))
	rpc.Serve(r, api.RevokeToken, byRef(s.RevokeToken))
	rpc.Serve(r, api.ShowKeyRing, noInput(s.KeyRing))
	rpc.Serve(r, api.ShowKey, byRef(s.ShowKey))
	rpc.Serve(r, api.DraftEpoch, s.DraftEpoch)
	rpc.Serve(r, api.RotateKey, s.RotateKey)
	rpc.Serve(r, api.RetireKey, s.RetireKey)
	rpc.Serve(r, api.ShowPolicy, noInput(s.ShowPolicy))
	rpc.Serve(r, api.ShowPreference, byRef(s.ShowPreference))
	rpc.Serve(r, api.SetPolicy, byInput(s.SetPolicy))
	rpc.Serve(r, api.Prefer, s.Prefer)
	rpc.Serve(r, api.RemovePreference, byRef(s.RemovePreference))
}

func (s *Service) networkRoutes(r *rpc.Router) {
	rpc.Serve(r, api.ListNetworks, noInput(s.ListNetworks))
	rpc.Serve(r, api.ShowNetwork, byRef(s.ShowNetwork))
	rpc.Serve(r, api.AddNetwork, byInput(s.AddNetwork))
	rpc.ServeEdit(r, api.ChangeNetwork, s.ChangeNetwork, s.ShowNetwork)
	rpc.Serve(r, api.RemoveNetwork, func(ctx context.Context, name string, q api.NetworkRemoval) (api.None, error) {
		return nil, s.RemoveNetwork(ctx, name, q.Force)
	})
	rpc.Serve(r, api.ListRules, noInput(s.ListRules))
	rpc.Serve(r, api.ShowRule, byRef(s.ShowRule))
	rpc.Serve(r, api.ChangeRules, byInput(s.ChangeRules))
	rpc.Serve(r, api.TestRules, byInput(s.TestRules))
	rpc.Serve(r, api.TraceDevice, s.TraceDevice)
	rpc.Serve(r, api.ListAccess, byInput(s.ListAccess))
	rpc.Serve(r, api.ShowDNS, noInput(s.DNS))
	rpc.Serve(r, api.ShowLoginPolicy, noInput(s.ShowLoginPolicy))
	rpc.Serve(r, api.RequireLogin, byInput(s.RequireLogin))
}

func (s *Service) accountRoutes(r *rpc.Router) {
	rpc.Serve(r, api.ShowLoginMethods, noInput(s.LoginMethods))
	rpc.Serve(r, api.ShowCaller, func(ctx context.Context, _ string, _ api.None) (api.Caller, error) {
		return api.CallerOf(ctx), nil
	})
	rpc.ServeLogins(r, s)
	rpc.ServeOpenID(r, s)
	rpc.Serve(r, api.ListUsers, noInput(s.ListUsers))
	rpc.Serve(r, api.ShowUser, byRef(s.ShowUser))
	rpc.Serve(r, api.ListGroups, noInput(s.ListGroups))
	rpc.Serve(r, api.ShowGroup, byRef(s.ShowGroup))
	rpc.Serve(r, api.ListPeople, noInput(s.ListPeople))
	rpc.Serve(r, api.ShowPerson, byRef(s.ShowPerson))
	rpc.Serve(r, api.AddUser, byInput(s.AddUser))
	rpc.Serve(r, api.SetPassword, func(ctx context.Context, name string, p api.Password) (api.None, error) {
		return nil, s.SetPassword(ctx, name, p)
	})
	rpc.Serve(r, api.RemoveUser, actionByRef(s.RemoveUser))
	rpc.ServeEdit(r, api.ChangeUser, s.ChangeUser, s.ShowUser)
	rpc.Serve(r, api.RenewRecoveryCodes, byRef(s.RenewRecoveryCodes))
	rpc.Serve(r, api.CreateLoginLink, byRef(s.CreateLoginLink))
	rpc.Serve(r, api.ListLogins, noInput(s.ListLogins))
	rpc.Serve(r, api.ShowLogin, byRef(s.ShowLogin))
	rpc.Serve(r, api.RevokeLogin, actionByRef(s.RevokeLogin))
	rpc.Serve(r, api.ChangeOwnPassword, actionByInput(s.ChangeOwnPassword))
	rpc.Serve(r, api.NewTOTP, noInput(s.NewTOTP))
	rpc.Serve(r, api.SetTOTP, byInput(s.SetTOTP))
	rpc.Serve(r, api.RenewOwnRecoveryCodes, byInput(s.RenewOwnRecoveryCodes))
	rpc.Serve(r, api.CreateAPIToken, byInput(s.CreateAPIToken))
	rpc.Serve(r, api.ListAPITokens, noInput(s.ListAPITokens))
	rpc.Serve(r, api.ShowAPIToken, byRef(s.ShowAPIToken))
	rpc.Serve(r, api.RevokeAPIToken, actionByRef(s.RevokeAPIToken))
	rpc.Serve(r, api.ShowDirectory, noInput(s.Directory))
	rpc.ServeEdit(r, api.SetDirectory,
		byInput(s.SetDirectory), func(ctx context.Context, _ string) (api.Directory, error) {
			return s.Directory(ctx)
		})
	rpc.Serve(r, api.TestDirectory, byInput(s.TestDirectory))
	rpc.Serve(r, api.SetupLink, noInput(s.SetupLink))
	rpc.Serve(r, api.JoinCluster, byInput(s.JoinCluster))
	rpc.Serve(r, api.ShowAuthority, noInput(s.Authority))
}

func (s *Service) configRoutes(r *rpc.Router) {
	rpc.Serve(r, api.ListSettings, noInput(s.ListSettings))
	rpc.Serve(r, api.ShowSetting, byRef(s.ShowSetting))
	rpc.ServeEdit(r, api.ChangeSettings,
		byInput(s.ChangeSettings), func(ctx context.Context, _ string) (map[string]string, error) {
			return s.settingValues(ctx)
		})
	rpc.Serve(r, api.ExportConfig, byInput(s.ExportConfig))
	rpc.Serve(r, api.ApplyConfig, byInput(s.ApplyConfig))
	rpc.Serve(r, api.CheckConfig, byInput(s.CheckConfig))
	rpc.Serve(r, api.ShowGatewayConfig, withSecrets(s.GatewayConfig))
	rpc.Serve(r, api.ListConflicts, noInput(s.ListConflicts))
	rpc.Serve(r, api.ShowConflict, byRef(s.ShowConflict))
	rpc.Serve(r, api.ResolveConflict, s.ResolveConflict)
	rpc.Serve(r, api.SyncStatus, noInput(s.SyncStatus))
	rpc.Serve(r, api.Resync, byRef(s.Resync))
	rpc.ServeDownload(r, api.Backup, func(ctx context.Context, _ api.None, w io.Writer) error {
		return s.Backup(ctx, w)
	})
	rpc.Serve(r, api.Restore, byInput(s.Restore))
	rpc.Serve(r, api.RestoreObjects, byInput(s.RestoreObjects))
	rpc.ServeDownload(r, api.EncryptedBackup, s.EncryptedBackup)
	rpc.Serve(r, api.RestoreEncrypted, byInput(s.RestoreEncrypted))
}

func (s *Service) monitorRoutes(r *rpc.Router) {
	rpc.Serve(r, api.ShowStatus, noInput(s.Status))
	rpc.Serve(r, api.ShowClusterKey, noInput(s.ClusterKey))
	rpc.Serve(r, api.ShowOverview, noInput(s.Overview))
	rpc.Serve(r, api.ListLoad, noInput(s.Load))
	rpc.Serve(r, api.ListLinks, noInput(s.ListLinks))
	rpc.Serve(r, api.Doctor, noInput(s.Doctor))
	rpc.ServeStream(r, api.Monitor, s.Monitor)
	rpc.ServeStream(r, api.Watch, s.Watch)
	rpc.Serve(r, api.ShowHistory, byInput(s.History))
	rpc.Serve(r, api.ListFlows, byInput(s.ListFlows))
	rpc.Serve(r, api.ListAudit, byInput(s.ListAudit))
	rpc.Serve(r, api.VerifyAudit, noInput(s.VerifyAudit))
	rpc.Serve(r, api.ListAlerts, byInput(s.ListAlerts))
	rpc.Serve(r, api.ShowAlert, byRef(s.ShowAlert))
	rpc.Serve(r, api.ListAlertRules, noInput(s.ListAlertRules))
	rpc.Serve(r, api.ShowAlertRule, byRef(s.ShowAlertRule))
	rpc.Serve(r, api.ChangeAlertRule, s.ChangeAlertRule)
	rpc.Serve(r, api.ListReceivers, noInput(s.ListReceivers))
	rpc.Serve(r, api.ShowReceiver, byRef(s.ShowReceiver))
	rpc.Serve(r, api.AddReceiver, byInput(s.AddReceiver))
	rpc.Serve(r, api.ChangeReceiver, s.ChangeReceiver)
	rpc.Serve(r, api.RemoveReceiver, actionByRef(s.RemoveReceiver))
	rpc.Serve(r, api.TestReceivers, byInput(s.TestReceivers))
	rpc.Serve(r, api.ListSilences, noInput(s.ListSilences))
	rpc.Serve(r, api.ShowSilence, byRef(s.ShowSilence))
	rpc.Serve(r, api.AddSilence, byInput(s.AddSilence))
	rpc.Serve(r, api.RemoveSilence, actionByRef(s.RemoveSilence))
	rpc.ServeMetrics(r, metrics.Negotiate, s.Metrics)
	rpc.Serve(r, api.Diagnostics, byInput(s.Diagnostics))
}

// handler is the function that [rpc.Serve] takes. The functions below adapt methods with fewer parameters or results.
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
