package bundle

import (
	"context"
	"encoding/json"
	"errors"
	"net/url"
	"os"
	"path"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/alert"
	"gatemesh/node/internal/monitor/diagnostics"
)

// knownWords returns the secrets and names to redact from this gateway's diagnostics.
func (s *Service) knownWords(context.Context) (k diagnostics.Known, err error) {
	k.Secrets = slices.Clone(s.cfg.Diagnostics.Secrets)
	k.Public = []string{s.ownName()}
	err = errors.Join(s.knownKeys(&k), s.knownPeople(&k), s.knownDevices(&k), s.knownFormer(&k), s.knownPlaces(&k),
		s.knownReceivers(&k))
	return k, err
}

// knownKeys adds the cluster's keys. Preshared keys are too numerous to search for, and are recognized by their format
// instead.
func (s *Service) knownKeys(k *diagnostics.Known) error {
	ring := s.store.Keyring()
	for _, key := range slices.Concat(ring.Keys, ring.Undeleted) {
		k.Secrets = append(k.Secrets, string(key.Secret[:]))
	}
	return nil
}

// knownPeople adds the names and secrets of users, active logins and directories.
func (s *Service) knownPeople(k *diagnostics.Known) error {
	users, err := s.store.Users()
	for _, u := range users {
		k.Names = append(k.Names, u.Name)
		k.Secrets = append(k.Secrets, u.Verifier, u.TOTP)
	}
	logins, err2 := s.store.Grants(cluster.GrantLogin)
	for _, g := range logins {
		k.Names = append(k.Names, g.Name)
	}
	d, err3 := s.cfg.Access.Directory()
	if l := d.LDAP; l != nil {
		k.Secrets = append(k.Secrets, l.BindPassword)
		knownServer(k, l.URL)
		for rdn := range strings.SplitSeq(l.BindDN+","+l.BaseDN, ",") { // DNs reveal the company's domain
			_, value, _ := strings.Cut(rdn, "=")
			k.Names = append(k.Names, value)
		}
	}
	if o := d.OIDC; o != nil {
		k.Secrets = append(k.Secrets, o.ClientSecret)
		k.Names = append(k.Names, o.Name)
		knownServer(k, o.Issuer)
	}
	return errors.Join(err, err2, err3)
}

// knownDevices adds the devices, which are often named after people.
func (s *Service) knownDevices(k *diagnostics.Known) error {
	for _, d := range s.store.Devices() {
		k.Names = append(k.Names, d.Name, d.Owner)
		knownHosts(k, d.Endpoint)
	}
	for _, r := range s.store.DNSRecords() {
		knownHosts(k, r.Domain())
		if r.Target.Kind == model.SelectDevice {
			k.Names = append(k.Names, r.Target.Name)
		}
	}
	book, err := s.store.Rulebook()
	for _, r := range slices.Concat(book.Rules, book.Expectations) {
		for _, end := range []model.Selector{r.From, r.To} {
			if end.Kind == model.SelectDevice { // the device may have been removed
				k.Names = append(k.Names, end.Name)
			}
			if end.Kind == model.SelectDomain {
				knownHosts(k, end.Name)
			}
		}
	}
	return err
}

// knownFormer adds former names of devices and receivers, which still appear in the history and in resolved alerts.
func (s *Service) knownFormer(k *diagnostics.Known) error {
	for r, err := range s.store.AuditRecords() {
		if _, altered := errors.AsType[cluster.AuditFault](err); err != nil && !altered {
			return err
		}
		_, receiver, isReceiver := strings.Cut(r.Object, alert.ReceiverPrefix)
		for _, c := range r.Changes {
			if isReceiver {
				k.Names = append(k.Names, receiver)
				for word := range strings.FieldsSeq(c.After) {
					knownServer(k, strings.Trim(word, `",`))
				}
			}
			if c.Field == "name" && c.Before != "" && strings.HasPrefix(r.Object, "device ") {
				k.Names = append(k.Names, c.Before)
			}
		}
	}
	return nil
}

// knownPlaces adds the names of gateways, sites, networks and hosts to k.
func (s *Service) knownPlaces(k *diagnostics.Known) error {
	hostname, _ := os.Hostname() // if this fails, the diagnostics cannot contain the hostname either
	knownHosts(k, hostname)
	knownHosts(k, s.cfg.Diagnostics.Hosts...)
	for _, g := range s.store.Gateways() {
		k.Public = append(k.Public, g.Name, g.Site)
		knownHosts(k, g.Hostname, g.Public)
	}
	networks, err := s.store.Networks()
	for _, n := range networks {
		k.Public = append(k.Public, n.Name)
	}
	for _, name := range []string{
		model.SettingAdminNames, model.SettingDeviceDNS, model.SettingDNSDomain, model.SettingDNSResolvers,
	} {
		value, _ := s.store.Setting(name)
		knownHosts(k, strings.FieldsFunc(string(value), func(r rune) bool { return strings.ContainsRune(", =", r) })...)
	}
	return err
}

// knownReceivers adds the alert receivers. A webhook's URL is a secret.
func (s *Service) knownReceivers(k *diagnostics.Known) error {
	for name, setting := range s.store.AlertSettings() {
		var r api.NewReceiver
		if !strings.HasPrefix(name, alert.ReceiverPrefix) || json.Unmarshal(setting.Settings, &r) != nil {
			continue
		}
		k.Secrets = append(k.Secrets, r.Secret, r.Key)
		k.Names = append(k.Names, r.Name, r.User)
		knownServer(k, r.URL)
		if u, err := url.Parse(r.URL); err == nil {
			k.Secrets = append(k.Secrets, u.RequestURI())
			// skip plain words such as "alerts"
			if last := path.Base(u.Path); strings.Trim(last, "abcdefghijklmnopqrstuvwxyz") != "" {
				k.Secrets = append(k.Secrets, last)
			}
			for _, values := range u.Query() {
				k.Secrets = append(k.Secrets, values...)
			}
		}
	}
	return nil
}

// knownHosts adds to k each host name that has no dot, because such names cannot be recognized by their format. Each of
// hosts has the form HOST[:PORT].
func knownHosts(k *diagnostics.Known, hosts ...string) {
	for _, h := range hosts {
		if name, _, _ := strings.Cut(h, ":"); name != "" && !strings.Contains(name, ".") && strings.Count(h, ":") < 2 {
			k.Names = append(k.Names, name)
		}
	}
}

func knownServer(k *diagnostics.Known, address string) {
	if u, err := url.Parse(address); err == nil {
		knownHosts(k, u.Host)
	}
}
