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
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"golang.org/x/sys/unix"

	"gatemesh/bench"
	"gatemesh/node/lab/labtest"
)

var (
	imagesDir    = flag.String("images.dir", "", "directory for the README's images; default: they are discarded")
	imagesWarmup = flag.Duration("images.warmup", 0, "time under load before the images are made, which fills the plots")
)

// TestBrowserImages makes the README's images from `gatemesh demo`: a recording of a failover, and a screenshot of the
// overview after the gateway has returned. It waits for the demo's output and not for elements of the page, so that it
// outlasts changes of the design.
func TestBrowserImages(t *testing.T) {
	const width, height = 1200, 900
	s := newSite(t)
	g := s.desk.Gateway("demo", 0) // is not started, but has the program
	demo := s.startTerminalDemo(g.Program())
	link := demo.await(`(https://\S+)/#/login/[\w-]+`)
	demo.press(bench.KeyStart) // ends the script, which would kill a gateway too early
	s.Observe(*imagesWarmup)

	p := s.person("anna", g)
	p.watch.allow(link[1])
	p.open(link[0])
	p.see("no gateway has failed yet")
	p.must(run(p, chromedp.EmulateViewport(width, height)))
	p.settle()

	frames := p.record("gatemesh demo: three gateways serve 60 simulated WireGuard devices", 3*time.Second)
	demo.press(bench.KeyKill)
	killed := demo.await(`Killed (gw\d)`)[1]
	frames = append(frames, p.record(killed+" is killed with kill -9", 10*time.Second)...)
	demo.await("served again")

	p.must(eval[chromedp.Void](p, "recordingCaption.remove()"))
	demo.press(bench.KeyStart)
	demo.await("Devices rebalanced")
	s.Observe(*imagesWarmup / 2)
	p.settle()
	overview := p.frame()

	dir := cmp.Or(*imagesDir, t.TempDir())
	check(t, os.WriteFile(filepath.Join(dir, "overview.png"), overview.png, 0o644))
	check(t, os.WriteFile(filepath.Join(dir, "failover.gif"), animate(t, frames), 0o644))
}

// A terminalDemo is a `gatemesh demo` that reads keys.
type terminalDemo struct {
	site     *site
	process  *labtest.Process
	keyboard *os.File
}

// startTerminalDemo runs the demo on the desk, in a terminal that script(1) provides.
func (s *site) startTerminalDemo(program string) *terminalDemo {
	s.t.Helper()
	tmp, err := os.MkdirTemp("", "gm") // a unix socket's path is short
	check(s.t, err)
	s.t.Cleanup(func() { _ = os.RemoveAll(tmp) })
	keys := filepath.Join(tmp, "keys")
	check(s.t, unix.Mkfifo(keys, 0o600))
	d := &terminalDemo{site: s}
	d.keyboard, err = os.OpenFile(keys, os.O_RDWR, 0) // does not wait for a reader
	check(s.t, err)
	env := []string{"TMPDIR=" + tmp, "NO_COLOR=1", "PROGRAM=" + program}
	d.process = s.desk.Start("demo", env, "sh", "-c",
		`exec script -qfec 'stty cols 200 rows 50; exec "$PROGRAM" demo' /dev/null <"$TMPDIR/keys"`)
	s.t.Cleanup(func() {
		defer d.keyboard.Close()
		d.press(bench.KeyQuit)
		s.Eventually(patience, "the demo ends", d.process.Ended)
		d.process.Kill() // tells the lab that the exit was expected
	})
	return d
}

func (d *terminalDemo) press(key byte) {
	d.site.t.Helper()
	_, err := d.keyboard.Write([]byte{key})
	check(d.site.t, err)
}

// await waits until the demo has printed a pattern, and returns the first match with its groups.
func (d *terminalDemo) await(pattern string) (match []string) {
	d.site.t.Helper()
	re := regexp.MustCompile(pattern)
	d.site.Eventually(patience, "the demo prints "+pattern, func() bool {
		match = re.FindStringSubmatch(d.process.Log())
		return match != nil
	})
	return match
}

// photograph saves the whole page for a laptop and a phone in both themes, if -images.dir is given.
func (p *person) photograph(name string) {
	p.t.Helper()
	if *imagesDir == "" {
		return
	}
	for _, width := range []int64{phoneWidth, 1280} {
		for _, theme := range []string{"light", "dark"} {
			p.display(width, theme)
			p.settle()
			p.must(run(p, chromedp.EmulateViewport(width, read[int64](p, "document.documentElement.scrollHeight"))))
			p.settle()
			path := filepath.Join(*imagesDir, fmt.Sprintf("%s-%d-%s.png", name, width, theme))
			check(p.t, os.WriteFile(path, p.frame().png, 0o644))
		}
	}
	p.display(deskWidth, "light")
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
