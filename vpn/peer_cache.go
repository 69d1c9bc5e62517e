package vpn

import (
	"maps"
	"slices"
	"sync"
	"time"
)

// maxCachedSecrets is the size of each of the cache's two generations.
const maxCachedSecrets = 1 << 14

// staticSecretCache caches the static shared secrets of devices without a session: the session has ended, as in a power cut, or
// the device's initiations failed authentication or were steered elsewhere. A hit saves one X25519. A flood that names enrolled
// devices therefore costs no more than a flood with unknown keys, and no device has to be blocked because others forge its name.
// The cache keeps the most recently used secrets in two generations. Refresh removes deleted devices.
type staticSecretCache struct {
	mu         sync.Mutex // guards the fields below and what they point to
	young, old map[Key]*cachedSecret
}

type cachedSecret struct {
	secret  [32]byte
	of      *clusterIdentity
	steered time.Duration // see noteSteered
}

func (r *staticSecretCache) get(k Key) (d cachedSecret, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if at := r.young[k]; at != nil {
		return *at, true
	}
	at := r.old[k]
	if at == nil {
		return d, false
	}
	d = *at
	delete(r.old, k)
	r.insert(k, at)
	return d, true
}

// put caches p's secret. Called with p.mu held.
func (r *staticSecretCache) put(p *peer) {
	if p.secret == [32]byte{} { // the session has ended
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if d := r.young[p.key]; d != nil {
		d.secret, d.of = p.secret, p.secretOf
	} else {
		r.insert(p.key, &cachedSecret{secret: p.secret, of: p.secretOf})
	}
}

// noteSteered reports whether this is the device's first steered initiation within a second. Call it right after put.
func (r *staticSecretCache) noteSteered(k Key, now time.Duration) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	d := r.young[k]
	if d == nil || now-d.steered < time.Second {
		return false
	}
	d.steered = now
	return true
}

// insert is called with mu held.
func (r *staticSecretCache) insert(k Key, d *cachedSecret) {
	if r.young == nil || len(r.young) >= maxCachedSecrets {
		eraseSecrets(r.old)
		r.young, r.old = make(map[Key]*cachedSecret), r.young
	}
	r.young[k] = d
}

// devices returns the devices that have an entry.
func (r *staticSecretCache) devices() []Key {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.AppendSeq(slices.Collect(maps.Keys(r.young)), maps.Keys(r.old))
}

// drop erases the secret of a device.
func (r *staticSecretCache) drop(k Key) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, kept := range [...]map[Key]*cachedSecret{r.young, r.old} {
		if d := kept[k]; d != nil {
			clear(d.secret[:])
			delete(kept, k)
		}
	}
}

func (r *staticSecretCache) erase() {
	r.mu.Lock()
	defer r.mu.Unlock()
	eraseSecrets(r.young)
	eraseSecrets(r.old)
	r.young, r.old = nil, nil
}

func eraseSecrets(kept map[Key]*cachedSecret) {
	for _, d := range kept {
		clear(d.secret[:])
	}
}
