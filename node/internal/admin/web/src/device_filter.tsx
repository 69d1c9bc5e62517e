// The filter of the device list. The URL holds it, so that a list can be bookmarked and linked.
import { effect, signal } from "@preact/signals"
import { useState } from "preact/hooks"
import { query, urlOf } from "./api"
import { gateways, useRead } from "./live"
import { go, params, rename, route } from "./route"
import { Search } from "./ui"

export const noFilter = { q: "", state: "", gateway: "", site: "", tag: "", owner: "", seen: "", not_seen: "", version: "" }
export type Filter = typeof noFilter
export type View = Filter & { sort: string; offset: number }

/** Returns the filter in the URL. */
export const currentFilter = () => Object.fromEntries(Object.keys(noFilter).map(f => [f, params.value[f] ?? ""])) as Filter

/** Returns the filter, the order and the page in the URL. */
export const currentView = (): View => ({
  ...currentFilter(),
  sort: params.value.sort ?? "",
  offset: Math.max(0, parseInt(params.value.offset ?? "") || 0),
})

/** Stands for the devices without a tag. */
export const noTag = "-"

export const devicesLink = (view: Partial<View>) => "#/devices" + query(view).replace(/^\?$/, "")

/** Changes the view of the open list, and returns to its first page unless the change has an offset. */
export const narrow = (by: Partial<View>) => rename(devicesLink({ ...currentView(), offset: 0, ...by }))

/** Opens the device list with a filter. */
export const showDevices = (by: Partial<Filter>) => go(devicesLink(by))

/** The link to the list as it was last shown. */
export const lastList = signal("#/devices")
effect(() => {
  // The parameters change before the route does, so this must depend on the route alone.
  if (route.value[0] == "devices" && !route.value[1]) lastList.value = devicesLink(params.peek())
})

/** Returns the tags, owners and versions that devices have. */
export const useFacets = () => useRead(urlOf("showDeviceFacets"), { on: ["devices"], gap: 5000 }).data

const states = [
  ["connected", "Connected"],
  ["offline", "Offline"],
  ["pending", "Awaiting approval"],
  ["disabled", "Disabled"],
  ["expired", "Expired"],
  ["locked", "Locked"],
  ["dependent", "At risk"],
  ["stranded", "No running gateway"],
  ["cut-off", "Not back after a failure"],
  ["needs-file", "Needs a new file"],
  ["old-key", "Uses an old key"],
  ["problems", "With problems"],
  ["silent", "Unexpectedly offline"],
  ["branch", "Branches"],
  ["always-on", "Always on"],
]

/** Each value is Filter.seen, a slash, and Filter.not_seen. */
const spans = [
  ["1h/", "Seen within 1 hour"],
  ["1d/", "Seen within 1 day"],
  ["7d/", "Seen within 7 days"],
  ["/1d", "Not seen for 1 day"],
  ["/7d", "Not seen for 7 days"],
  ["/30d", "Not seen for 30 days"],
  ["/90d", "Not seen for 90 days"],
]

interface DropdownProps {
  label: string
  any: string // the option that does not filter
  value: string
  options: string[][] // values and labels
  other?: string // the label of a value from the URL that is not among the options; by default the value itself
  onChange: (value: string) => void
}

/** One filter. It is left out if there is nothing to choose. */
function Dropdown({ label, any, value, options, other, onChange }: DropdownProps) {
  if (value && !options.some(([v]) => v == value)) options = [...options, [value, other ?? value]]
  if (!options.length) return null
  return (
    <select aria-label={label} class={value && "set"} value={value} onChange={e => onChange(e.currentTarget.value)}>
      {[["", any], ...options].map(([v, text]) => (
        <option key={v} value={v}>
          {text}
        </option>
      ))}
    </select>
  )
}

export function Filters() {
  const f = currentFilter(),
    facets = useFacets()
  const [open, setOpen] = useState(false),
    chosen = [f.state, f.tag, f.owner, f.site, f.gateway, f.version, f.seen || f.not_seen].filter(v => v).length
  const sites = [...new Set(gateways.value.flatMap(g => g.site || []))].sort()
  const by = (field: keyof Filter, label: string, options: string[][] = [], other?: string) => (
    <Dropdown {...{ label, options, other }} any={"Any " + field} value={f[field]} onChange={v => narrow({ [field]: v })} />
  )
  const twice = (name: string) => [name, name]
  const gatewayOptions = gateways.value.map(g => twice(g.name)),
    tags = facets?.tags?.map(t => twice(t.name)),
    versions = facets?.versions?.map(v => twice(v.name)),
    owners = facets?.owners?.map(o => [o.value, o.name])
  return (
    <div class={open ? "toolbar filters open" : "toolbar filters"}>
      <Search label="Search devices" value={f.q} onInput={q => narrow({ q })} />
      <button class="fold" aria-expanded={open} onClick={() => setOpen(!open)}>
        Filters{chosen > 0 && ` (${chosen})`}
      </button>
      {by("state", "State", states)}
      {by("tag", "Filter by tag", tags, f.tag == noTag ? "No tag" : f.tag)}
      {by("owner", "Owner", owners, "One person")}
      {by("site", "Site", sites.map(twice))}
      {by("gateway", "Gateway", gatewayOptions)}
      {by("version", "Client version", versions)}
      <Dropdown
        label="Last seen"
        any="Seen any time"
        value={f.seen || f.not_seen ? f.seen + "/" + f.not_seen : ""}
        options={spans}
        other={[f.seen && "Seen within " + f.seen, f.not_seen && "Not seen for " + f.not_seen].filter(s => s).join(", ")}
        onChange={v => narrow({ seen: v.split("/")[0], not_seen: v.split("/")[1] })}
      />
    </div>
  )
}
