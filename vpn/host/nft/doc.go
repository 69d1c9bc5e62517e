// Package nft builds, writes and reads tables of Linux's nftables, over netlink. It also finds out whether the host's
// own firewall blocks the devices, and opens that firewall. Package host decides when a table is written.
package nft
