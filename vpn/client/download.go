package client

import (
	"errors"
	"sync"

	"gatemesh/internal/epoch"
	"gatemesh/vpn/client/control"
)

// maxDownloaded limits the bytes of all unfinished downloads.
const maxDownloaded = 4 * epoch.MaxSize

// downloads holds the beginnings of the chains that device ports have sent, so that a slow link gets a long chain in
// several requests. These bytes are unverified. Each address has its own, so a stolen gateway cannot replace those of
// another gateway. The zero value is ready for use.
type downloads struct {
	mu       sync.Mutex        // guards the fields below
	own      int               // the length of the client's chain when the downloads began
	prefixes map[string][]byte // by address
}

// resume calls request with the bytes that a device port need not send: those of an unfinished download, or else the
// client's own chain. It returns the error of request.
func (d *downloads) resume(address string, own []byte, request func(have []byte) error) error {
	err := request(d.prefix(address, own))
	d.mu.Lock()
	defer d.mu.Unlock()
	if incomplete, ok := errors.AsType[*control.IncompleteChainError](err); ok && d.own == len(own) {
		d.prefixes[address] = incomplete.Prefix
		d.trim(maxDownloaded)
	} else if err == nil {
		delete(d.prefixes, address)
	}
	return err
}

func (d *downloads) prefix(address string, own []byte) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.prefixes == nil || d.own != len(own) { // another download has succeeded
		d.own = len(own)
		d.prefixes = map[string][]byte{}
	}
	if prefix, ok := d.prefixes[address]; ok {
		return prefix
	}
	return own
}

// trim drops the longest downloads until at most limit bytes are left. The caller holds d.mu.
func (d *downloads) trim(limit int) {
	for {
		total := 0
		longest := ""
		for address, prefix := range d.prefixes {
			total += len(prefix)
			if len(prefix) > len(d.prefixes[longest]) {
				longest = address
			}
		}
		if total <= limit {
			return
		}
		delete(d.prefixes, longest)
	}
}

// isIncomplete reports whether a request has ended within the chain, so that the next request continues the download.
func isIncomplete(err error) bool {
	_, ok := errors.AsType[*control.IncompleteChainError](err)
	return ok
}
