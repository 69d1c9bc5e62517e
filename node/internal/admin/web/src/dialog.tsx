// Overlays: dialogs, menus and notices.
import { computed, signal } from "@preact/signals"
import type { VNode } from "preact"
import { useId, useLayoutEffect, useRef, useState } from "preact/hooks"
import type { Advised } from "./advice"
import { asRefusal, impact, me, takeStored, type Warning } from "./api"
import { Advice, type Children, Icon, Note, Said } from "./ui"
import { unsaved } from "./unsaved"

const shown = signal<VNode | undefined>(undefined)
let dialogs = 0

/** Shows a dialog, replacing any open one. */
export const show = (dialog: VNode) => void (shown.value = <div key={++dialogs}>{dialog}</div>)
export const close = () => void (shown.value = undefined)

export function Dialog({ title, wide, children }: { title: string; wide?: boolean; children: Children }) {
  const dialog = useRef<HTMLDialogElement>(null),
    id = useId()
  const [warned, setWarned] = useState(false)
  useLayoutEffect(() => {
    const d = dialog.current!
    d.showModal()
    d.querySelector<HTMLElement>(".body :is(input, textarea, select, button):not(details *, [type=radio]:not(:checked))")?.focus()
    return () => d.close() // gives the focus back
  }, [])
  function cancel(e: Event) {
    e.preventDefault()
    if (unsaved.value && !warned) setWarned(true)
    else close()
  }
  return (
    <dialog
      ref={dialog}
      class={wide ? "wide" : ""}
      aria-labelledby={id}
      onCancel={cancel}
      onClose={e => e.currentTarget.isConnected && close()}>
      <div class="title">
        <h2 id={id}>{title}</h2>
        <button class="quiet square" aria-label="Close" onClick={cancel}>
          <Icon name="close" />
        </button>
      </div>
      <div class="body stack">
        {warned && unsaved.value && (
          <Note tone="warn" alert>
            {unsaved.value} Close again to discard.
          </Note>
        )}
        {children}
      </div>
    </dialog>
  )
}

/** Leaves a dialog or a step. If that would lose the only copy of something, it warns first. */
export function Done({ label = "Done", primary, leave = close }: { label?: string; primary?: boolean; leave?: () => void }) {
  const [warned, setWarned] = useState("")
  const asks = !!warned && warned == unsaved.value
  return (
    <>
      {asks && (
        <Note tone="warn" alert>
          {warned}
        </Note>
      )}
      <div class="buttons">
        {asks && (
          <button class="danger" onClick={leave}>
            Discard
          </button>
        )}
        <button class={primary ? "primary" : ""} onClick={() => (unsaved.value ? setWarned(unsaved.value) : leave())}>
          {label}
        </button>
      </div>
    </>
  )
}

interface Notice {
  text: string
  more: Advised
  failed?: boolean
  warnings?: Warning[] // all of one change; the first is also in text and more
  undo?: () => Promise<unknown>
  ended?: boolean // the action that caused the warnings has reported its success
}

const toneOf = (n: Notice) => (n.failed ? "fail" : n.warnings ? "warn" : "ok")

const notices = signal<Notice[]>([])
const dismiss = (n: Notice) => void (notices.value = notices.value.filter(x => x != n))

// The next user must see neither what the last one did, nor an Undo for it.
computed(() => me.value?.login).subscribe(() => void (notices.value = []))

function add(n: Notice) {
  // A later action may have undone what a warning says.
  const kept = notices.peek().filter(x => x.undo || x.failed || (x.warnings && (n.failed || !x.ended)))
  notices.value = [...kept.slice(-2), n]
  if (!n.failed) setTimeout(() => dismiss(n), n.undo || n.warnings ? 60_000 : 5000)
}

/** Shows a success notice, with a warning if the change is not yet replicated. */
export function notify(text: string, undo?: Notice["undo"]) {
  add({ text, undo, more: { hint: takeStored() ?? "" } })
  for (const n of notices.peek()) n.ended = true
}

export const notifyFailure = (e: unknown) => add({ text: asRefusal(e).message, more: asRefusal(e), failed: true })

// Only the last notices stay, so the warnings of a change share one.
impact.subscribe(all => void (all.length && add({ text: all[0].text, more: all[0], warnings: all })))

/** Runs an action outside a form, and shows any failure as a notice. */
export async function attempt(action: () => Promise<unknown>, done?: string) {
  try {
    await action()
    if (done) notify(done)
  } catch (e) {
    notifyFailure(e)
  }
}

export const Overlays = () => (
  <>
    {shown.value}
    <div class="notices" role="status">
      {notices.value.map(n => (
        <div class={"notice " + toneOf(n)} key={n}>
          <Icon name={toneOf(n)} />
          <div>
            {n.failed ? <Said text={n.text} /> : n.text}
            {n.more.hint && (
              <small>
                <Advice of={n.more} />
              </small>
            )}
            {n.warnings?.slice(1).map(w => (
              <p>
                {w.text}
                <small>
                  <Advice of={w} />
                </small>
              </p>
            ))}
          </div>
          {n.undo && <button onClick={() => (dismiss(n), attempt(n.undo!))}>Undo</button>}
          <button class="quiet square" aria-label="Dismiss" onClick={() => dismiss(n)}>
            <Icon name="close" />
          </button>
        </div>
      ))}
    </div>
  </>
)

export type MenuItem = [label: string, run: () => void, danger?: boolean]

export function Menu({ label, items }: { label: string; items: (MenuItem | false)[] }) {
  const [open, setOpen] = useState(false)
  const button = useRef<HTMLButtonElement>(null),
    menu = useRef<HTMLDivElement>(null),
    id = useId()
  useLayoutEffect(() => {
    if (!open) return
    place()
    menu.current!.querySelector("button")?.focus({ preventScroll: true })
    addEventListener("resize", place) // as when a phone is rotated
    return () => removeEventListener("resize", place)
  }, [open])
  function place() {
    const m = menu.current!,
      at = button.current!.getBoundingClientRect()
    const fitsBelow = at.bottom + m.offsetHeight + 8 < innerHeight
    m.style.top = scrollY + (fitsBelow ? at.bottom + 4 : Math.max(4, at.top - m.offsetHeight - 4)) + "px"
    m.style.left = Math.max(8, at.right - m.offsetWidth) + "px"
  }
  function onKey(e: KeyboardEvent) {
    const all = [...menu.current!.querySelectorAll("button")],
      at = all.indexOf(e.target as HTMLButtonElement)
    const next = { ArrowDown: (at + 1) % all.length, ArrowUp: at - 1, Home: 0, End: -1 }[e.key]
    if (e.key == "Tab") hide()
    if (next === undefined) return
    e.preventDefault()
    all.at(next)?.focus()
  }
  function hide() {
    menu.current!.hidePopover()
    button.current!.focus()
  }
  return (
    <>
      <button ref={button} class="quiet square" aria-label={label} aria-haspopup="menu" popovertarget={id}>
        <Icon name="more" />
      </button>
      <div
        ref={menu}
        id={id}
        class="menu"
        popover="auto"
        role="menu"
        aria-label={label}
        onKeyDown={onKey}
        onToggle={e => setOpen(e.newState == "open")}>
        {open &&
          items
            .filter(i => !!i)
            .map(([text, run, danger]) => (
              <button key={text} role="menuitem" class={danger ? "fail" : ""} onClick={() => (hide(), run())}>
                {text}
              </button>
            ))}
      </div>
    </>
  )
}
