package client

import (
	"cmp"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"gatemesh/internal/printable"
	"gatemesh/internal/textfile"
	"gatemesh/internal/wgconf"
	"gatemesh/vpn/client/control"
)

// MaxFileSize is the largest configuration file that ParseFile accepts, in bytes.
const MaxFileSize = 1 << 20

// File is a device's configuration file in the format of wg-quick(8).
type File struct {
	// Ignored lists the wg-quick settings in the file that the client does not support, such as PostUp.
	Ignored []string

	state State
}

// ClusterKey returns the cluster's public key in the file, in base64.
func (f *File) ClusterKey() string { return base64.StdEncoding.EncodeToString(f.state.WorkingKey[:]) }

// filePeer is a [Peer] section.
type filePeer struct {
	name, endpoint          string
	publicKey, presharedKey key
	allowedIPs              []netip.Prefix
	keepalive               uint16
}

var (
	ignoredKeys   = []string{"PreUp", "PostUp", "PreDown", "PostDown", "Table", "FwMark", "SaveConfig"}
	errUnknownKey = errors.New("not a setting of this section")
)

// ParseFile parses a device's configuration file. One peer is the cluster; for the other peers see [wgconf.IsBackup].
// Errors never quote the file, because any line may hold a secret.
func ParseFile(content []byte) (File, error) {
	if len(content) > MaxFileSize {
		return File{}, fmt.Errorf("it is larger than %d bytes", MaxFileSize)
	}
	text, err := textfile.Decode(content)
	if err != nil {
		return File{}, err
	}
	f := File{state: State{Format: stateFormat, FileHash: sha256.Sum256(content)}}
	var peers []*filePeer
	set := func(string, string) error { return errors.New("expected [Interface]") }
	peerName := ""
	for line := range wgconf.Lines(wgconf.Normalize(string(text))) {
		name, ok := strings.CutPrefix(line.Comment, wgconf.TitleComment)
		if ok && line.Code == "" && printable.Is(name) {
			f.state.Config.Name = name
		}
		name, ok = strings.CutPrefix(line.Comment, wgconf.BackupComment)
		if ok && line.Code == "" && printable.Is(name) {
			peerName = name
		}
		switch name, value := line.Setting(); name {
		case "":
		case "[interface]":
			set = f.set
		case "[peer]":
			peer := &filePeer{name: peerName}
			peers = append(peers, peer)
			set = peer.set
			peerName = ""
		default:
			if err := set(name, value); err != nil {
				return File{}, fmt.Errorf("line %d: %w", line.Number, err)
			}
		}
	}
	if err := f.addPeers(peers); err != nil {
		return File{}, err
	}
	c := f.state.Config
	f.state.FileSettings = fileSettings{Routes: c.Routes, DNS: c.DNS, Domains: c.Domains, MTU: c.MTU}
	return f, f.state.validate()
}

func (f *File) set(name, value string) (err error) {
	config := &f.state.Config
	switch name {
	case "privatekey":
		return f.state.PrivateKey.UnmarshalText([]byte(value))
	case "address":
		config.Addresses, err = appendPrefixes(config.Addresses, value)
	case "listenport":
		f.state.ListenPort, err = parseNumber(value)
	case "mtu":
		var mtu uint16
		mtu, err = parseNumber(value)
		config.MTU = int(mtu)
	case "dns":
		for _, item := range wgconf.List(value) {
			if addr, err := netip.ParseAddr(item); err == nil {
				config.DNS = append(config.DNS, addr)
			} else if isHostName(strings.TrimPrefix(item, "~")) {
				config.Domains = append(config.Domains, item)
			} else {
				return errors.New("expected IP addresses and domains")
			}
		}
	default:
		i := slices.IndexFunc(ignoredKeys, func(k string) bool { return strings.EqualFold(k, name) })
		if i < 0 {
			return errUnknownKey
		}
		if !slices.Contains(f.Ignored, ignoredKeys[i]) {
			f.Ignored = append(f.Ignored, ignoredKeys[i])
		}
	}
	return err
}

func (p *filePeer) set(name, value string) (err error) {
	switch name {
	case "publickey":
		return p.publicKey.UnmarshalText([]byte(value))
	case "presharedkey":
		return p.presharedKey.UnmarshalText([]byte(value))
	case "allowedips":
		p.allowedIPs, err = appendPrefixes(p.allowedIPs, value)
	case "endpoint":
		p.endpoint = value
		err = CheckEndpoint(value)
	case "persistentkeepalive":
		if value != "off" {
			p.keepalive, err = parseNumber(value)
		}
	default:
		return errUnknownKey
	}
	return err
}

func (p *filePeer) isBackup() bool {
	return len(p.allowedIPs) == 0 || (len(p.allowedIPs) == 1 && wgconf.IsBackup(p.allowedIPs[0].String()))
}

// addPeers adds the cluster peer and the backup gateways to the state.
func (f *File) addPeers(peers []*filePeer) error {
	s := &f.state
	var cluster *filePeer
	for _, p := range peers {
		switch {
		case p.publicKey == key{} || (p.endpoint == "" && (p.isBackup() || len(peers) == 1)):
			return errors.New("a [Peer] lacks its PublicKey or its Endpoint")
		case p.isBackup():
			s.Config.Gateways = append(s.Config.Gateways,
				control.Gateway{
					Name: cmp.Or(p.name, p.endpoint), Endpoint: p.endpoint, PublicKey: p.publicKey, Backup: true,
				})
		case cluster != nil:
			return errors.New("it has several peers with AllowedIPs, but only one (the cluster) is supported")
		default:
			cluster = p
		}
	}
	if cluster == nil {
		return errors.New("it has no [Peer] with AllowedIPs")
	}
	if cluster.endpoint == "" { // as in the file of a phone
		cluster.endpoint = s.Config.Gateways[0].Endpoint
	}
	s.PresharedKey = cluster.presharedKey
	s.Keepalive = cluster.keepalive
	s.FileEndpoint = cluster.endpoint
	s.Last = cluster.endpoint
	s.WorkingKey = cluster.publicKey
	s.Config.ClusterKey = cluster.publicKey
	for _, p := range cluster.allowedIPs {
		s.Config.Routes = append(s.Config.Routes, p.Masked())
	}
	if !slices.Contains(endpointsOf(s.Config.Gateways), cluster.endpoint) {
		s.Config.Gateways = slices.Insert(s.Config.Gateways, 0, control.Gateway{
			Name: cluster.endpoint, Endpoint: cluster.endpoint,
		})
	}
	return nil
}

// CheckEndpoint returns an error unless s is HOST:PORT. The error does not quote s.
func CheckEndpoint(s string) error {
	host, portText, err := net.SplitHostPort(s)
	port, _ := parseNumber(portText)
	_, notAddr := netip.ParseAddr(host)
	if err != nil || port == 0 || (notAddr != nil && !isHostName(host)) || !printable.Is(s) {
		return errors.New("expected HOST:PORT")
	}
	return nil
}

func isHostName(s string) bool {
	const allowed = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789.-_"
	return s != "" && len(s) <= 254 && strings.Trim(s, allowed) == ""
}

func parseNumber(s string) (uint16, error) {
	n, err := strconv.ParseUint(s, 10, 16)
	if err != nil {
		return 0, errors.New("expected a number up to 65535")
	}
	return uint16(n), nil
}

// appendPrefixes parses a list of prefixes. A bare address becomes a single-address prefix.
func appendPrefixes(prefixes []netip.Prefix, list string) ([]netip.Prefix, error) {
	for _, item := range wgconf.List(list) {
		p, _ := netip.ParsePrefix(item)
		if addr, err := netip.ParseAddr(item); err == nil {
			p = netip.PrefixFrom(addr, addr.BitLen())
		}
		if !p.IsValid() {
			return nil, errors.New("expected IP addresses or prefixes")
		}
		prefixes = append(prefixes, p)
	}
	return prefixes, nil
}
