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
	api.ShowDevice.Serve(r, s.ShowDeviceWith)
	api.AddDevice.Serve(r, byInput(s.AddDevice))
	api.ServeEdit(r, api.ChangeDevice, s.ChangeDevice, s.ShowDevice)
	api.PingDevice.Serve(r, byRef(s.PingDevice))
	api.RekeyDevice.Serve(r, s.RekeyDevice)
	api.RenewDeviceFile.Serve(r, s.RenewDeviceFile)
	api.RemoveDevice.Serve(r, actionByRef(s.RemoveDevice))
	api.RestoreDevice.Serve(r, byRef(s.RestoreDevice))
	api.ListRemovedDevices.Serve(r, noInput(s.ListRemovedDevices))
	api.PlanDevices.Serve(r, byInput(s.PlanDevices))
	api.AddDevices.Serve(r, actionByInput(s.AddDevices))
	api.SetDetails.Serve(r, byInput(s.SetDetails))
	api.RemoveDevices.Serve(r, byInput(s.RemoveDevices))
	api.RestoreDevices.Serve(r, byInput(s.RestoreDevices))
	api.CheckFiles.Serve(r, byInput(s.CheckFiles))
	api.SelectDevices.Serve(r, byInput(s.SelectDevicesWith))
	api.ExportDevices.Serve(r, byInput(s.ExportDevices))
	api.ParseDevices.Serve(r, byInput(parseDevices))
	api.ShowProgress.Serve(r, noInput(s.ShowProgress))
	api.ShowDeviceFacets.Serve(r, noInput(s.ShowDeviceFacets))
	api.ListAddresses.Serve(r, noInput(s.ListAddresses))
	api.CreateInvitation.Serve(r, byInput(s.CreateInvitation))
	api.ListInvitations.Serve(r, noInput(s.ListInvitations))
	api.RevokeInvitation.Serve(r, actionByRef(s.RevokeInvitation))
	api.CreateEnrolKey.Serve(r, byInput(s.CreateEnrolKey))
	api.PrintEnrolKey.Serve(r, s.PrintEnrolKey)
	api.ListEnrolKeys.Serve(r, noInput(s.ListEnrolKeys))
	api.RevokeEnrolKey.Serve(r, actionByRef(s.RevokeEnrolKey))
	api.ListOwnDevices.Serve(r, noInput(s.ListOwnDevices))
	api.AddOwnDevice.Serve(r, byInput(s.AddOwnDevice))
	api.RemoveOwnDevice.Serve(r, actionByRef(s.RemoveOwnDevice))
	api.LogInDevice.Serve(r, byRef(s.LogInDevice))
	api.LogOutDevice.Serve(r, actionByRef(s.LogOutDevice))
	api.ImportServer.Serve(r, byInput(s.Import))
}

func (s *Service) gatewayRoutes(r *api.Router) {
	api.ListGateways.Serve(r, noInput(s.ListGateways))
	api.DrainGateway.Serve(r, byInput(s.Drain))
	api.ShowConnections.Serve(r, byRef(s.Connections))
	api.ServeEdit(r, api.ChangeGateway, s.ChangeGateway, func(ctx context.Context, ref string) (api.Gateway, error) {
		return s.ChangeGateway(ctx, ref, api.GatewayChange{})
	})
	api.SetRole.Serve(r, s.SetRole)
	api.RemoveGateway.Serve(r, byRef(s.RemoveGateway))
	api.ShowAdoptionCode.Serve(r, byInput(s.AdoptionCode))
	api.InspectGateway.Serve(r, byInput(s.InspectGateway))
	api.AddGateway.Serve(r, byInput(s.AddGateway))
	api.EvictGateway.Serve(r, s.EvictGateway)
	api.ListEvictions.Serve(r, noInput(s.ListEvictions))
	api.ReadmitGateway.Serve(r, byRef(s.ReadmitGateway))
	api.ResetGateway.Serve(r, byInput(s.ResetGateway))
	api.CreateToken.Serve(r, byInput(s.CreateToken))
	api.ListTokens.Serve(r, noInput(s.ListTokens))
	api.RevokeToken.Serve(r, byRef(s.RevokeToken))
	api.ShowKeyRing.Serve(r, noInput(s.KeyRing))
	api.DraftEpoch.Serve(r, s.DraftEpoch)
	api.RotateKey.Serve(r, s.RotateKey)
	api.RetireKey.Serve(r, s.RetireKey)
	api.ShowPolicy.Serve(r, noInput(s.ShowPolicy))
	api.SetPolicy.Serve(r, byInput(s.SetPolicy))
	api.Prefer.Serve(r, s.Prefer)
	api.RemovePreference.Serve(r, byRef(s.RemovePreference))
}

func (s *Service) networkRoutes(r *api.Router) {
	api.ListNetworks.Serve(r, noInput(s.ListNetworks))
	api.ShowNetwork.Serve(r, byRef(s.ShowNetwork))
	api.AddNetwork.Serve(r, byInput(s.AddNetwork))
	api.ServeEdit(r, api.ChangeNetwork, s.ChangeNetwork, s.ShowNetwork)
	api.RemoveNetwork.Serve(r, func(ctx context.Context, name string, q api.Removal) (api.None, error) {
		return nil, s.RemoveNetwork(ctx, name, q.Force)
	})
	api.ListRules.Serve(r, noInput(s.ListRules))
	api.ChangeRules.Serve(r, byInput(s.ChangeRules))
	api.TestRules.Serve(r, byInput(s.TestRules))
	api.TraceDevice.Serve(r, s.TraceDevice)
	api.ListAccess.Serve(r, byInput(s.ListAccess))
	api.ShowDNS.Serve(r, noInput(s.DNS))
	api.ShowLoginPolicy.Serve(r, noInput(s.ShowLoginPolicy))
	api.RequireLogin.Serve(r, byInput(s.RequireLogin))
}

func (s *Service) accountRoutes(r *api.Router) {
	api.ShowLoginMethods.Serve(r, noInput(s.LoginMethods))
	api.ShowCaller.Serve(r, func(ctx context.Context, _ string, _ api.None) (api.Caller, error) { return api.CallerOf(ctx), nil })
	api.ServeLogins(r, s)
	api.ServeOpenID(r, s)
	api.ListUsers.Serve(r, noInput(s.ListUsers))
	api.ListGroups.Serve(r, noInput(s.ListGroups))
	api.ListPeople.Serve(r, noInput(s.ListPeople))
	api.ShowPerson.Serve(r, byRef(s.ShowPerson))
	api.AddUser.Serve(r, byInput(s.AddUser))
	api.SetPassword.Serve(r, func(ctx context.Context, name string, p api.Password) (api.None, error) {
		return nil, s.SetPassword(ctx, name, p)
	})
	api.RemoveUser.Serve(r, actionByRef(s.RemoveUser))
	api.ServeEdit(r, api.ChangeUser, s.ChangeUser, s.userByName)
	api.RenewRecoveryCodes.Serve(r, byRef(s.RenewRecoveryCodes))
	api.CreateLoginLink.Serve(r, byRef(s.CreateLoginLink))
	api.ListLogins.Serve(r, noInput(s.ListLogins))
	api.RevokeLogin.Serve(r, actionByRef(s.RevokeLogin))
	api.ChangeOwnPassword.Serve(r, actionByInput(s.ChangeOwnPassword))
	api.NewTOTP.Serve(r, noInput(s.NewTOTP))
	api.SetTOTP.Serve(r, byInput(s.SetTOTP))
	api.RenewOwnRecoveryCodes.Serve(r, byInput(s.RenewOwnRecoveryCodes))
	api.CreateAPIToken.Serve(r, byInput(s.CreateAPIToken))
	api.ListAPITokens.Serve(r, noInput(s.ListAPITokens))
	api.RevokeAPIToken.Serve(r, actionByRef(s.RevokeAPIToken))
	api.ShowDirectory.Serve(r, noInput(s.Directory))
	api.ServeEdit(r, api.SetDirectory, byInput(s.SetDirectory), func(ctx context.Context, _ string) (api.Directory, error) {
		return s.Directory(ctx)
	})
	api.TestDirectory.Serve(r, byInput(s.TestDirectory))
	api.SetupLink.Serve(r, noInput(s.SetupLink))
	api.JoinCluster.Serve(r, byInput(s.JoinCluster))
	api.ShowAuthority.Serve(r, noInput(s.Authority))
}

func (s *Service) configRoutes(r *api.Router) {
	api.ListSettings.Serve(r, noInput(s.ListSettings))
	api.ServeEdit(r, api.ChangeSettings, byInput(s.ChangeSettings), func(ctx context.Context, _ string) (map[string]string, error) {
		return s.settingValues(ctx)
	})
	api.ExportConfig.Serve(r, withSecrets(s.Config))
	api.ApplyConfig.Serve(r, byInput(s.ApplyConfig))
	api.ShowGatewayConfig.Serve(r, withSecrets(s.GatewayConfig))
	api.ListConflicts.Serve(r, noInput(s.ListConflicts))
	api.ResolveConflict.Serve(r, s.ResolveConflict)
	api.SyncStatus.Serve(r, noInput(s.SyncStatus))
	api.Resync.Serve(r, byRef(s.Resync))
	api.Backup.Serve(r, func(ctx context.Context, _ api.None, w io.Writer) error { return s.Backup(ctx, w) })
	api.Restore.Serve(r, byInput(s.Restore))
	api.RestoreObjects.Serve(r, byInput(s.RestoreObjects))
	api.EncryptedBackup.Serve(r, s.EncryptedBackup)
	api.RestoreEncrypted.Serve(r, byInput(s.RestoreEncrypted))
}

func (s *Service) monitorRoutes(r *api.Router) {
	api.ShowStatus.Serve(r, noInput(s.Status))
	api.ShowClusterKey.Serve(r, noInput(s.ClusterKey))
	api.ShowOverview.Serve(r, noInput(s.Overview))
	api.ListLoad.Serve(r, noInput(s.Load))
	api.ListLinks.Serve(r, noInput(s.ListLinks))
	api.Doctor.Serve(r, noInput(s.Doctor))
	api.Monitor.Serve(r, s.Monitor)
	api.Watch.Serve(r, s.Watch)
	api.ShowHistory.Serve(r, byInput(s.History))
	api.ListFlows.Serve(r, byInput(s.ListFlows))
	api.ListAudit.Serve(r, byInput(s.ListAudit))
	api.VerifyAudit.Serve(r, noInput(s.VerifyAudit))
	api.ListAlerts.Serve(r, byInput(s.ListAlerts))
	api.ListAlertRules.Serve(r, noInput(s.ListAlertRules))
	api.ChangeAlertRule.Serve(r, s.ChangeAlertRule)
	api.ListReceivers.Serve(r, noInput(s.ListReceivers))
	api.AddReceiver.Serve(r, byInput(s.AddReceiver))
	api.ChangeReceiver.Serve(r, s.ChangeReceiver)
	api.RemoveReceiver.Serve(r, actionByRef(s.RemoveReceiver))
	api.TestReceivers.Serve(r, byInput(s.TestReceivers))
	api.ListSilences.Serve(r, noInput(s.ListSilences))
	api.AddSilence.Serve(r, byInput(s.AddSilence))
	api.RemoveSilence.Serve(r, actionByRef(s.RemoveSilence))
	api.ServeMetrics(r, s.Metrics)
	api.Diagnostics.Serve(r, byInput(s.Diagnostics))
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
