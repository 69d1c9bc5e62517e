// A field for the source or destination of a rule, with suggestions.
import { useId, useLayoutEffect, useRef, useState } from "preact/hooks"
import { may, urlOf } from "./api"
import { Field } from "./form"
import { count } from "./format"
import { useRead } from "./live"
import type { Device } from "./types"

/** The kinds of selectors. Addresses and prefixes can always be typed. */
export type Kind = "group" | "user" | "tag" | "network" | "set" | "device" | "devices" | "gateways" | "internet" | "any"

export const allKinds: Kind[] = ["group", "tag", "network", "set", "user", "device", "devices", "gateways", "internet", "any"]

interface Suggestion {
  selector: string
  about: string
}

const words = {
  devices: "All devices and branches",
  gateways: "The gateways' own addresses",
  internet: "Public addresses",
  any: "Everything",
}

/** Returns the selector of a device. A name that would be read as a keyword or an address needs its prefix. */
export const deviceSelector = (name: string) =>
  /^(devices?|gateways|internet|any|tag|network|user|group|[\d.]+)$/.test(name) ? "device:" + name : name

const isBranch = (d: Device) => !!d.networks?.length

/** The most suggestions of one kind. */
const perKind = 30

/** Returns the suggestions that contain the text, in the order of `kinds`. */
function useSuggestions(kinds: Kind[], text: string): Suggestion[] {
  const wants = (kind: Kind) => kinds.includes(kind),
    pace = { every: Infinity, on: [] }
  const groups = useRead(wants("group") && may.view() && urlOf("listGroups"), pace).data ?? [],
    people = useRead(wants("user") && may.audit() && urlOf("listPeople"), pace).data ?? [],
    tags = useRead(wants("tag") && urlOf("listRules"), pace).data?.tags ?? [],
    networks = useRead(wants("network") && urlOf("listNetworks"), pace).data ?? [],
    sets = useRead(wants("set") && urlOf("listSets"), pace).data ?? [],
    search = text.replace(/^device:/, "").slice(0, 190),
    devices = useRead(urlOf("listDevices", { q: search, limit: perKind }), pace).data ?? []
  // Branches get their own search, or a large fleet would crowd them out. Every network of a branch contains a slash.
  const branches = useRead(urlOf("listDevices", { q: search + " /", limit: perKind }), pace).data?.filter(isBranch) ?? []
  const all: Partial<Record<Kind, Suggestion[]>> = {
    group: groups.map(g => ({ selector: g.selector, about: "Devices of " + count(g.people, "member") })),
    user: people.map(p => ({ selector: p.selector, about: "Person with " + count(p.devices, "device") })),
    tag: tags.map(tag => ({ selector: "tag:" + tag, about: "Devices with this tag" })),
    network: networks.map(n => ({ selector: "network:" + n.name, about: n.prefixes?.join(", ") ?? "" })),
    set: sets.map(s => ({ selector: "set:" + s.name, about: "Set with " + count(s.members?.length ?? 0, "member") })),
    device: [...branches, ...devices.filter(d => !branches.some(b => b.id == d.id))].map(d => ({
      selector: deviceSelector(d.name),
      about: isBranch(d) ? "Branch with " + d.networks!.join(", ") : "Device " + (d.addresses?.[0] ?? ""),
    })),
    ...Object.fromEntries(Object.entries(words).map(([selector, about]) => [selector, [{ selector, about }]])),
  }
  const matches = (s: Suggestion) => `${s.selector} ${s.about}`.toLowerCase().includes(text.toLowerCase())
  return kinds.flatMap(kind => (all[kind] ?? []).filter(matches).slice(0, perKind))
}

interface PickerProps {
  label: string
  name: string
  kinds: Kind[]
  initial?: string
  hint?: string
  optional?: boolean
  onPick?: (selector: string) => void
}

/** A combobox as in the ARIA Authoring Practices. */
export function Picker({ kinds, initial = "", optional, onPick, ...field }: PickerProps) {
  const [text, setText] = useState(initial),
    [search, setSearch] = useState<string>(), // undefined while the list is closed
    [active, setActive] = useState(-1)
  const id = useId(),
    list = useRef<HTMLUListElement>(null)
  const suggestions = useSuggestions(kinds, search ?? "")
  const open = search !== undefined && suggestions.some(s => s.selector != search)
  useLayoutEffect(() => list.current!.children[active]?.scrollIntoView({ block: "nearest" }), [active])
  const suggest = (search?: string) => (setSearch(search), setActive(-1))
  function pick({ selector }: Suggestion) {
    setText(selector)
    suggest(undefined)
    onPick?.(selector)
  }
  function onKeyDown(e: KeyboardEvent) {
    if (e.key == "ArrowDown" && !open) suggest("")
    else if (!open) return
    else if (e.key == "ArrowDown") setActive((active + 1) % suggestions.length)
    else if (e.key == "ArrowUp") setActive((active > 0 ? active : suggestions.length) - 1)
    else if (e.key == "Enter" && suggestions[active]) pick(suggestions[active])
    else if (e.key == "Escape") suggest(undefined)
    else return
    e.preventDefault() // Enter would submit the form, and Escape close its dialog
  }
  return (
    <div class="picker">
      <Field
        {...field}
        required={!optional}
        placeholder="Choose, or type a name or address"
        role="combobox"
        aria-autocomplete="list"
        aria-expanded={open}
        aria-controls={id}
        aria-activedescendant={open && suggestions[active] ? id + active : undefined}
        value={text}
        onInput={({ currentTarget: { value } }) => (setText(value), suggest(value.trim()))}
        onClick={() => suggest("")}
        onBlur={() => suggest(undefined)}
        onKeyDown={onKeyDown}
      />
      <ul
        ref={list}
        id={id}
        role="listbox"
        aria-label={field.label}
        tabIndex={-1}
        hidden={!open}
        onMouseDown={e => e.preventDefault()}>
        {open &&
          suggestions.map((s, i) => (
            <li key={s.selector} id={id + i} role="option" aria-selected={i == active} onClick={() => pick(s)}>
              {s.selector} <small>{s.about}</small>
            </li>
          ))}
      </ul>
    </div>
  )
}
