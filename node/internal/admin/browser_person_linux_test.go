//go:build lab && !race

package admin_test

import (
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/chromedp/cdproto/browser"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"

	"gatemesh/node/lab/labtest"
)

//go:embed testdata/probe.js
var probe string

// A person has a window with cookies of its own, and knows controls by their labels. A wait that times out ends the test.
// The faults that the watch has noted fail the test at its end.
type person struct {
	*site
	name      string
	tab       context.Context
	watch     *watch
	downloads string // a directory
}

// person opens an empty window, from which requests may go to one gateway.
func (s *site) person(name string, at *labtest.Gateway) *person {
	s.t.Helper()
	p := &person{
		site:      s,
		name:      name,
		watch:     newWatch(pageOf(at)),
		downloads: s.t.TempDir(),
	}
	var closeTab func()
	p.tab, closeTab = chromedp.NewContext(s.browser, chromedp.WithNewBrowserContext())
	s.t.Cleanup(closeTab)
	check(s.t, chromedp.Listen(p.tab, p.watch.event))
	s.t.Cleanup(p.report)
	p.must(chromedp.Call(p.tab, page.AddScriptToEvaluateOnNewDocument, page.AddScriptToEvaluateOnNewDocumentParams{Source: probe}))
	p.must(chromedp.Call(p.tab, emulation.SetFocusEmulationEnabled, emulation.SetFocusEmulationEnabledParams{Enabled: true}))
	p.must(chromedp.CallBrowser(p.tab, browser.SetDownloadBehavior, browser.SetDownloadBehaviorParams{
		Behavior:         browser.SetDownloadBehaviorBehaviorAllow,
		DownloadPath:     p.downloads,
		BrowserContextID: chromedp.FromContext(p.tab).BrowserContextID,
	}))
	p.display(deskWidth, "light")
	return p
}

func (p *person) report() {
	for _, fault := range p.watch.take() {
		p.t.Errorf("%s: %s", p.name, fault)
	}
	if !p.t.Failed() {
		return
	}
	text, _ := eval[string](p, `location.href + "\n" + document.body.innerText`) // the browser may be what has failed
	path := filepath.Join(os.TempDir(), fmt.Sprintf("gatemesh-%s-%s.png", p.t.Name(), p.name))
	png, err := run(p, chromedp.CaptureScreenshot())
	if err == nil {
		err = os.WriteFile(path, png, 0o600)
	}
	p.t.Logf("%s sees (%s, error %v): %s", p.name, path, err, strings.Join(strings.Fields(text), " "))
}

func (p *person) must(_ any, err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatalf("%s: %v", p.name, err)
	}
}

func run[T any](p *person, a chromedp.Action[T]) (T, error) {
	ctx, cancel := context.WithTimeout(p.tab, patience)
	defer cancel()
	return chromedp.Run(ctx, a)
}

// script fills in each %s with a value in JSON.
func script(format string, values ...any) string {
	literals := make([]any, len(values))
	for i, v := range values {
		literals[i], _ = json.Marshal(v) // strings and maps
	}
	return fmt.Sprintf(format, literals...)
}

func eval[T any](p *person, js string) (T, error) {
	return run(p, chromedp.Evaluate[T](js, chromedp.EvalAwaitPromise))
}

func read[T any](p *person, js string) T {
	p.t.Helper()
	v, err := eval[T](p, js)
	p.must(v, err)
	return v
}

// until waits for an expression to be true. An error counts as false: the document may just be replaced.
func (p *person) until(js string) {
	p.t.Helper()
	p.Eventually(patience, p.name+": "+js, func() bool {
		ok, _ := eval[bool](p, js)
		if !ok {
			p.Observe(50 * time.Millisecond) // the page needs the CPU more
		}
		return ok
	})
}

func (p *person) open(url string) {
	p.t.Helper()
	p.must(chromedp.Call(p.tab, page.Navigate, page.NavigateParams{URL: url}))
}

// see waits for texts, in the dialog if one is open.
func (p *person) see(texts ...string) {
	p.t.Helper()
	for _, text := range texts {
		p.until(script("probe.shows(%s)", text))
	}
}

func (p *person) seeNo(text string) {
	p.t.Helper()
	p.until(script("!probe.shows(%s)", text))
}

// settle waits until the page has all that it has asked for, and shows it.
func (p *person) settle() {
	p.t.Helper()
	p.until("probe.painted()")
	p.Eventually(patience, p.name+": requests are answered", p.watch.idle)
	p.until("probe.painted()")
}

// click clicks on controls with the mouse, one after the other.
func (p *person) click(names ...string) {
	p.t.Helper()
	for _, name := range names {
		p.Eventually(patience, fmt.Sprintf("%s: click on %q", p.name, name), func() bool {
			at, _ := eval[*struct{ X, Y float64 }](p, script("probe.aim(%s)", name))
			if at == nil {
				p.Observe(50 * time.Millisecond)
				return false
			}
			p.must(run(p, chromedp.MouseClickXY(at.X, at.Y)))
			missed, _ := eval[bool](p, "probe.missed()") // fails if the click has left the document
			return !missed
		})
	}
}

// fill replaces the text of a field.
func (p *person) fill(label, text string) {
	p.t.Helper()
	p.click(label)
	p.replace(text)
}

// replace replaces the text of the field that has the focus.
func (p *person) replace(text string) {
	p.t.Helper()
	p.must(eval[chromedp.Void](p, "document.activeElement.select()"))
	p.must(chromedp.Call(p.tab, input.InsertText, input.InsertTextParams{Text: text}))
}

// press presses keys, wherever the focus is.
func (p *person) press(keys string) {
	p.t.Helper()
	p.must(run(p, chromedp.KeyEvent(keys)))
}

func (p *person) choose(label, option string) {
	p.t.Helper()
	p.until(script("probe.choose(%s, %s)", label, option))
}

func (p *person) upload(label, path string) {
	p.t.Helper()
	p.until(script("!!probe.find(%s)", label))
	p.must(run(p, chromedp.SetUploadFiles(chromedp.JSPath(script("probe.find(%s).control", label)), []string{path})))
}

// download clicks on a button, and returns the path of the file that matches a pattern.
func (p *person) download(button, pattern string) string {
	p.t.Helper()
	p.click(button)
	var paths []string
	p.Eventually(patience, p.name+": download of "+pattern, func() bool {
		paths, _ = filepath.Glob(filepath.Join(p.downloads, pattern))
		partial, _ := filepath.Glob(filepath.Join(p.downloads, "*.crdownload"))
		return len(paths) == 1 && len(partial) == 0
	})
	return paths[0]
}

// copyable returns the text beside a button that copies it.
func (p *person) copyable(button string) string {
	p.t.Helper()
	p.until(script("!!probe.find(%s)", button))
	return read[string](p, script("probe.find(%s).previousElementSibling.innerText", button))
}

// scan returns what a camera finds in the QR code on the screen. It uses the dark theme, in which scanning is harder.
func (p *person) scan() string {
	p.t.Helper()
	p.until(`probe.names("[role=img]").some(name => name.startsWith("QR code"))`)
	p.display(deskWidth, "dark")
	defer p.display(deskWidth, "light")
	png, err := run(p, chromedp.CaptureScreenshot())
	p.must(png, err)
	zbar := exec.Command("zbarimg", "--quiet", "--raw", "--oneshot", "--nodbus", "-Sdisable", "-Sqr.enable", p.file("screen.png", png))
	text, err := zbar.Output()
	if err != nil {
		p.t.Fatalf("%s: zbarimg finds no QR code: %v", p.name, err)
	}
	return string(text)
}

func (p *person) logIn(name, password string) {
	p.t.Helper()
	p.fill("Name", name)
	p.fill("Password", password)
	p.click("Log in")
}

// logOut begins on any page.
func (p *person) logOut() {
	p.t.Helper()
	p.goTo("account")
	p.click("Log out")
	p.until(`!!probe.find("Log in")`)
}

// goTo types what stands after "#/" into the address bar.
func (p *person) goTo(route string) {
	p.t.Helper()
	p.must(eval[chromedp.Void](p, script(`void (location.hash = "#/" + %s)`, route)))
	p.settle()
}
