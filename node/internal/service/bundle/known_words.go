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
	"gatemesh/node/api"
	"gatemesh/node/internal/monitor/alert"
	"gatemesh/node/internal/monitor/diagnostics"
)

// knownWords returns the secrets and names to redact from this gateway's diagnostics.
func (s *Service) knownWords(context.Context) (k diagnostics.Known, err error) {
	words, err := s.store.PrivateWords()
	k.Secrets = slices.Concat(s.cfg.Diagnostics.Secrets, words.Secrets)
	k.Names = words.Names
	k.Public = append(words.Public, s.ownName())

	hostname, _ := os.Hostname() // if this fails, the diagnostics cannot contain the hostname either
	knownHosts(&k, slices.Concat(words.Hosts, s.cfg.Diagnostics.Hosts, []string{hostname})...)

	err = errors.Join(err, s.knownDirectories(&k), s.knownFormer(&k), s.knownReceivers(&k))
	return k, err
}

// knownDirectories adds the names and secrets in the settings of the directories.
func (s *Service) knownDirectories(k *diagnostics.Known) error {
	d, err := s.cfg.Access.Directory()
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
