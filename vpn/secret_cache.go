package vpn

import (
	"maps"
	"slices"
	"sync"
	"time"

	"gatemesh/vpn/noise"
)

// maxCachedSecrets is the size of each of the cache's two generations.
const maxCachedSecrets = 1 << 14

// staticSecretCache caches the static shared secrets of devices that have no session here. Either the session has
// ended, as in a power cut, or the device's initiations failed authentication or were steered elsewhere.
//
// A cache hit saves one X25519. A forged initiation that names an enrolled device thus costs no more than one with an
// unknown key. The engine therefore never has to block a device to protect itself from initiations forged in that
// device's name.
//
// The cache keeps the most recently used secrets in two generations. Engine.Refresh removes deleted devices.
type staticSecretCache struct {
	mu         sync.Mutex // guards the fields below and what they point to
	young, old map[Key]*cachedSecret
}

type cachedSecret struct {
	secret     noise.Secret
	of         *clusterIdentity
	unanswered time.Duration // see noteUnanswered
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
	if p.secret.IsZero() { // the session has ended
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if d := r.young[p.Key]; d != nil {
		d.secret = p.secret
		d.of = p.secretOf
	} else {
		r.insert(p.Key, &cachedSecret{secret: p.secret, of: p.secretOf})
	}
}

// noteUnanswered records that an initiation from device k was not answered here. It returns true at most once a second
// for each device. Call it right after r.put.
func (r *staticSecretCache) noteUnanswered(k Key, now time.Duration) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	d := r.young[k]
	if d == nil || now-d.unanswered < time.Second {
		return false
	}
	d.unanswered = now
	return true
}

// insert adds an entry to the young generation, and starts a new generation if that one is full. Called with mu held.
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
			d.secret.Erase()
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
		d.secret.Erase()
	}
}
