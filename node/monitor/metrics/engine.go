package metrics

import "gatemesh/vpn"

func (out sink) engine(s vpn.Stats) {
	out.packets(s)
	out.handshakes(s)
	out.countBy("session_copies_total", "Copies of session keys for failover, by action.", "action", map[string]uint64{
		"exported": s.Exports, "imported": s.Imports, "refused": s.ImportsRefused, "continued": s.TakenOver,
	})
	out.countBy("injected_messages_total", "Device messages that arrived over the mesh.", "type", map[string]uint64{
		"initiation": s.InitiationsInjected, "transport": s.TransportInjected,
	})
	out.countBy("proxied_messages_total", "Messages that this gateway passed on as a proxy.", "to", map[string]uint64{
		"owner": s.PassedToOwners, "device": s.PassedToDevices,
	})
	out.countBy("io_errors_total", "Failed operations on the UDP socket and the TUN interface.", "operation", map[string]uint64{
		"udp_receive": s.ReceiveErrors, "udp_send": s.SendErrors, "tun_read": s.ReadErrors, "tun_write": s.WriteErrors,
	})
}

func (out sink) packets(s vpn.Stats) {
	out.count("received_packets_total", "Authentic transport messages from devices, with keepalives.", s.RxPackets)
	out.count("received_bytes_total", "Size of the messages from devices, without UDP and IP headers.", s.RxBytes)
	out.count("sent_packets_total", "Transport messages to devices, with keepalives.", s.TxPackets)
	out.count("sent_bytes_total", "Size of the messages to devices, without UDP and IP headers.", s.TxBytes)
	out.countBy("dropped_packets_total", "Dropped datagrams and packets, except handshakes, which are counted by outcome.", "reason",
		map[string]uint64{
			"malformed": s.Malformed, "unknown_session": s.UnknownIndex, "proxied_in_vain": s.PassedInVain, "expired_keys": s.Expired,
			"forged": s.Forged, "replayed": s.Replayed, "not_ip": s.BadPacket, "wrong_source": s.BadSource, "denied": s.Denied,
			"no_session": s.NoSession, "waiting_for_keys": s.Overflow, "fenced": s.Fenced, "other_owner": s.Paused,
		})
	out.count("forwarded_packets_total", "Packets passed to the gateway that a device was just handed over to.", s.Forwarded)
	out.count("unreachable_errors_total", "ICMP errors about packets for an address without a session.", s.Unreachable)
	out.count("ignored_strays_total", "Messages with an unknown index whose owner was not looked up, because of the rate limit.", s.UnknownIndexDropped)
	out.count("helped_packets_total", "Transport messages whose encryption or decryption a saturated core offloaded to another.", s.Helped)
	out.count("lock_waits_total", "Times that one core waited for a key of a session that another was using.", s.LockWaits)
	out.count("pinhole_keepalives_total", "Keepalives of devices that have this gateway as a backup.", s.BackupPeerKeepalives)
}

func (out sink) handshakes(s vpn.Stats) {
	out.countBy("handshakes_total", "Handshakes, by how they ended at this gateway.", "outcome", map[string]uint64{
		"confirmed": s.Confirmed, "passed_on": s.InitiationsSteered, "given_up": s.GivenUp,
		"unknown_device": s.UnknownDevice, "old_timestamp": s.StaleTimestamp, "wrong_gateway_key": s.BadMAC, "invalid": s.BadHandshake,
		"too_frequent": s.TooFrequent, "needs_cookie": s.BadCookie, "replaced": s.Replaced, "queue_full": s.QueueFull,
		"not_started": s.RequestsDropped,
	})
	out.countBy("handshake_messages_received_total", "Handshake messages that were meant for this cluster.", "type", map[string]uint64{
		"initiation": s.InitiationsReceived, "response": s.ResponsesReceived, "cookie": s.CookiesReceived,
	})
	out.countBy("handshake_messages_sent_total", "Handshake messages that this gateway sent.", "type", map[string]uint64{
		"initiation": s.InitiationsSent, "response": s.ResponsesSent, "cookie": s.CookiesSent, "pinhole_response": s.BackupPeerResponses,
	})
	out.count("withheld_cookies_total", "Cookie replies that were not sent because there were too many.", s.CookiesHeld)
	out.counter("under_load_seconds_total", "Time under handshake load, in which unknown addresses needed a cookie.")(s.UnderLoad.Seconds())
}
