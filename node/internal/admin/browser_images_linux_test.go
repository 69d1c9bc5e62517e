//go:build lab && !race

package admin_test

import (
	"bytes"
	"cmp"
	"flag"
	"fmt"
	"image"
	"image/color"
	"image/gif"
	"image/png"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"gatemesh/node/lab/labtest"
)

var (
	imagesDir    = flag.String("images.dir", "", "directory for the README's images; default: they are discarded")
	imagesWarmup = flag.Duration("images.warmup", 0, "time under load before the images are made, which fills the plots")
)

// TestBrowserImages makes the README's images: a screenshot of the overview, and a recording of a failover.
// It waits for the cluster's state and not for elements of the page, so that it outlasts changes of the design.
func TestBrowserImages(t *testing.T) {
	const devices = 120
	const width, height = 1200, 1000
	s := newSite(t)
	first := s.gateway("gw1", "--capacity", "150")
	join := []string{"--capacity", "150", "--key", first.Key(), "--join", first.Addr.String()}
	victim := s.gateway("gw2", join...)
	s.gateway("gw3", join...)
	var pings []*labtest.Pinger
	for i := range devices {
		name := fmt.Sprintf("till-%03d", i+1)
		d := s.Device(name, first.AddDevice(name))
		check(t, d.Up())
		pings = append(pings, d.Ping(inner, 200*time.Millisecond))
	}
	waitAnswers := func() {
		since := time.Now()
		s.Eventually(patience, "the ping of each device is answered", func() bool {
			return !slices.ContainsFunc(pings, func(p *labtest.Pinger) bool {
				_, answered := p.Log().FirstAfter(since)
				return !answered
			})
		})
	}
	waitAnswers()
	s.Observe(*imagesWarmup)

	p := s.user(first, "anna", "admin")
	p.goTo("")
	p.see("You can lose any one gateway")
	p.must(run(p, chromedp.EmulateViewport(width, height)))
	p.settle()
	overview := p.frame()

	frames := p.record(fmt.Sprintf("Three gateways serve %d stock WireGuard clients", devices), 3*time.Second)
	victim.Kill()
	frames = append(frames, p.record("gw2 is killed with kill -9", 10*time.Second)...)
	waitAnswers()

	dir := cmp.Or(*imagesDir, t.TempDir())
	check(t, os.WriteFile(filepath.Join(dir, "overview.png"), overview.png, 0o644))
	check(t, os.WriteFile(filepath.Join(dir, "failover.gif"), animate(t, frames), 0o644))
}

// A frame is a screenshot and its time.
type frame struct {
	png []byte
	at  time.Time
}

func (p *person) frame() frame {
	p.t.Helper()
	data, err := run(p, chromedp.CaptureScreenshot())
	p.must(data, err)
	return frame{data, time.Now()}
}

// record takes up to four screenshots a second, with a caption at the bottom of the window.
func (p *person) record(caption string, d time.Duration) (frames []frame) {
	p.t.Helper()
	p.must(eval[chromedp.Void](p, script(`{
		window.recordingCaption ??= document.body.appendChild(document.createElement("div"))
		recordingCaption.style.cssText = "position:fixed; inset:auto 0 0; z-index:99; padding:14px; text-align:center;" +
			"font-size:22px; color:#fff; background:#222"
		void (recordingCaption.textContent = %s)
	}`, caption)))
	for end := time.Now().Add(d); time.Now().Before(end); p.Observe(250 * time.Millisecond) {
		frames = append(frames, p.frame())
	}
	return frames
}

// animate returns a GIF that plays the frames in real time, and pauses at the end. To keep the file small, pixels that
// have not changed since the previous frame are transparent.
func animate(t *testing.T, frames []frame) []byte {
	const pause, tick = 3 * time.Second, 10 * time.Millisecond
	pictures := make([]image.Image, len(frames))
	for i, f := range frames {
		var err error
		pictures[i], err = png.Decode(bytes.NewReader(f.png))
		check(t, err)
	}
	opaque := commonColors(255, pictures[0], pictures[len(pictures)/2], pictures[len(pictures)-1])
	palette := append(slices.Clone(opaque), color.Transparent)
	transparent := uint8(len(opaque))
	nearest := map[color.Color]uint8{}
	var animation gif.GIF
	for i, picture := range pictures {
		out := image.NewPaletted(picture.Bounds(), palette)
		for n := range out.Pix {
			x, y := n%out.Stride, n/out.Stride
			c := picture.At(x, y)
			if i > 0 && c == pictures[i-1].At(x, y) {
				out.Pix[n] = transparent
				continue
			}
			if _, known := nearest[c]; !known {
				nearest[c] = uint8(opaque.Index(c))
			}
			out.Pix[n] = nearest[c]
		}
		shown := pause
		if i+1 < len(frames) {
			shown = frames[i+1].at.Sub(frames[i].at)
		}
		animation.Image = append(animation.Image, out)
		animation.Delay = append(animation.Delay, int(shown/tick))
		animation.Disposal = append(animation.Disposal, gif.DisposalNone)
	}
	var file bytes.Buffer
	check(t, gif.EncodeAll(&file, &animation))
	return file.Bytes()
}

// commonColors returns the n most frequent colours of the pictures.
func commonColors(n int, pictures ...image.Image) color.Palette {
	count := map[color.Color]int{}
	for _, picture := range pictures {
		for y := range picture.Bounds().Dy() {
			for x := range picture.Bounds().Dx() {
				count[picture.At(x, y)]++
			}
		}
	}
	colors := slices.SortedFunc(maps.Keys(count), func(a, b color.Color) int { return count[b] - count[a] })
	return colors[:min(n, len(colors))]
}
