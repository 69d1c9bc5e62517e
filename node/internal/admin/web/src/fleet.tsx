// The fleet by tag. Each figure is a link to its devices.
import { may, query, urlOf } from "./api"
import { devicesLink, noTag, type View } from "./device_filter"
import { DevicesHeading } from "./devices"
import { duration, number, percent } from "./format"
import { useRead } from "./live"
import { params, rename } from "./route"
import { editTag, settingsText } from "./tag_settings"
import type { Setting, TagSummary } from "./types"
import { type Column, Empty, Loaded, Pager, pageSize, Search, Table } from "./ui"

const nameOf = ({ tag }: TagSummary) => (tag == noTag ? "No tag" : tag || "Whole fleet")

const tips: Partial<Record<keyof TagSummary, string>> = {
  silent: "Devices that should always be on, or that went offline together with many others",
  needs_file: "Devices that need a new configuration file",
  loss_percent: "Of all uploads in the last minute",
  round_trip_ms: "The median of the connected devices",
}

/** Returns a column of figures. A figure of "" is unknown. */
function figure(
  head: string,
  field: keyof TagSummary,
  view: Partial<View>,
  warns?: (t: TagSummary) => unknown,
  text = (t: TagSummary) => number(t[field] as number),
): Column<TagSummary> {
  const cell = (t: TagSummary) => (
    <>
      <small class="sm">{head}</small>
      {["", "0"].includes(text(t)) ? (
        <span class="soft">{text(t) || "–"}</span>
      ) : (
        <a
          class={warns?.(t) ? "warn" : ""}
          href={devicesLink({ ...view, tag: t.tag })}
          aria-label={`${nameOf(t)}, ${head}: ${text(t)}`}>
          {text(t)}
        </a>
      )}
    </>
  )
  return { head, cell, sort: "-" + field, tip: tips[field], class: "end" }
}

const versions = ({ tag, versions, other_versions }: TagSummary) => (
  <>
    {!!versions?.length && <small class="sm">gatemesh client</small>}
    {versions?.map(v => (
      <a href={devicesLink({ tag, version: v.value })} title={v.name}>
        {number(v.devices)} × {v.name}
      </a>
    ))}
    {other_versions > 0 && <a href={devicesLink({ tag, sort: "version" })}>{number(other_versions)} more</a>}
  </>
)

const columns = (rows: TagSummary[], settings?: Setting[]): (Column<TagSummary> | false)[] => [
  {
    head: "Tag",
    sort: "tag",
    cell: t => (
      <>
        {nameOf(t)}
        {settings && <small>{settingsText(t.tag, settings)}</small>}
      </>
    ),
  },
  figure("Devices", "devices", {}),
  figure("Connected", "connected", { state: "connected" }),
  figure("Unexpectedly offline", "silent", { state: "silent" }, t => t.silent),
  figure("Outdated files", "needs_file", { state: "needs-file" }, t => t.needs_file),
  figure(
    "Loss",
    "loss_percent",
    { state: "connected", sort: "-loss" },
    t => t.lossy,
    t => (t.packets ? percent(t.loss_percent) : ""),
  ),
  figure("Round trip", "round_trip_ms", { state: "connected", sort: "-round_trip" }, undefined, t =>
    t.round_trip_ms ? duration(t.round_trip_ms) : "",
  ),
  rows.some(t => t.versions?.length) && { head: "gatemesh client", class: "versions", cell: versions },
  may.administer() && {
    head: "Actions",
    class: "act",
    cell: ({ tag }) =>
      settings &&
      tag &&
      tag != noTag && (
        <button aria-label={"Settings of " + tag} onClick={() => editTag(tag, settings)}>
          Settings
        </button>
      ),
  },
]

export function Fleet() {
  const { q = "", sort } = params.value
  const offset = Math.max(0, parseInt(params.value.offset ?? "") || 0)
  const narrow = (by: object) => rename("#/fleet" + query({ q, sort, ...by }))
  const read = useRead(urlOf("listFleet", { q, sort, offset, limit: pageSize }), { on: ["devices"], gap: 2000, every: 5000 })
  const settings = useRead(may.view() && urlOf("listSettings")).data
  const empty = (
    <Empty icon="devices" title={q ? "No tag matches" : "No devices yet"}>
      <p>This page has a row for each tag that a device has.</p>
    </Empty>
  )
  return (
    <>
      <DevicesHeading />
      <div class="toolbar">
        <Search label="Search tags" value={q} onInput={q => narrow({ q })} />
      </div>
      <div class="card fleet">
        <Loaded read={read}>
          {rows => (
            <Table
              {...{ rows, sort, empty }}
              id={t => t.tag}
              columns={columns(rows, settings)}
              onSort={sort => narrow({ sort })}
            />
          )}
        </Loaded>
        <Pager offset={offset} total={read.total} onMove={offset => narrow({ offset })} />
      </div>
    </>
  )
}
