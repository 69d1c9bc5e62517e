// The devices that were removed, and can be restored.
import { useMemo, useState } from "preact/hooks"
import { call, may, urlOf } from "./api"
import { Chooser } from "./chooser"
import { DevicesHeading } from "./devices"
import { confirm } from "./form"
import { count, moment, names } from "./format"
import { useRead } from "./live"
import { ProgressBar, withProgress } from "./progress"
import type { RemovedDevice } from "./types"
import { Badge, Empty, Loaded, Note, When } from "./ui"

const hour = 3600_000
const periods: [hours: number, label: string][] = [
  [0, "Last 30 days"],
  [1, "Last hour"],
  [24, "Last 24 hours"],
  [168, "Last 7 days"],
]

/** Sorts the devices of each removal by name. A large removal takes several transactions, so its devices have different times. */
function byRemovalAndName(latestFirst: RemovedDevice[]) {
  const removals: RemovedDevice[][] = []
  latestFirst.forEach((d, i) => {
    if (!i || Date.parse(latestFirst[i - 1].removed) - Date.parse(d.removed) > 10_000) removals.push([])
    removals[removals.length - 1].push(d)
  })
  const { compare } = new Intl.Collator("en", { numeric: true })
  return removals.flatMap(devices => devices.sort((a, b) => compare(a.name, b.name)))
}

function restore(devices: RemovedDevice[]) {
  const what = devices.length == 1 ? devices[0].name : count(devices.length, "device"),
    latest = devices.reduce((a, b) => (Date.parse(b.removed) > Date.parse(a.removed) ? b : a)).removed
  const earlier = devices.filter(d => Date.parse(latest) - Date.parse(d.removed) > hour),
    enrolled = devices.filter(d => d.enrolled_as)
  confirm(
    `Restore ${what}?`,
    <>
      {devices.length > 1 && <b>{names(devices.map(d => d.name))}</b>}
      <p>A restored device has its addresses, tags and owner again, and its file works. A disabled device stays disabled.</p>
      {enrolled.length > 0 && (
        <p>Machines that have enrolled again get their former names and addresses back: {names(enrolled.map(d => d.name))}.</p>
      )}
      {earlier.length > 0 && (
        <Note tone="warn">
          Removed more than an hour before {moment(latest)}, perhaps on purpose: {names(earlier.map(d => d.name))}.
        </Note>
      )}
      <ProgressBar />
    </>,
    {
      submit: "Restore " + what,
      run: () => withProgress(call("restoreDevices", { devices: devices.map(d => d.id) })).then(() => `Restored ${what}.`),
    },
  )
}

const detailsText = (d: RemovedDevice) => [d.addresses?.[0], d.tags?.join(", "), d.owner, d.note].filter(s => s).join(" · ")

const Name = (d: RemovedDevice) => (
  <>
    {d.name} {!d.enabled && <Badge>disabled</Badge>}
    {d.enabled && d.expires && Date.parse(d.expires) < Date.now() && <Badge>expired</Badge>}
    {d.enrolled_as && <small>Enrolled again as {d.enrolled_as}</small>}
    <small class="sm">{detailsText(d)}</small>
  </>
)

export function RemovedDevices() {
  const read = useRead(urlOf("listRemovedDevices"), { on: ["devices"], gap: 2000 }),
    [hours, setHours] = useState(0)
  const rows = useMemo(
    () => byRemovalAndName(read.data ?? []).filter(d => !hours || Date.now() - Date.parse(d.removed) < hours * hour),
    [read.data, hours],
  )
  return (
    <>
      <DevicesHeading />
      <Loaded read={read}>
        {() => (
          <Chooser
            rows={rows}
            noun="removed device"
            id={d => d.id + d.removed}
            name={d => d.name}
            text={d => [d.name, detailsText(d), d.removed_by].join(" ")}
            action={may.operate() ? ["Restore", restore] : undefined}
            filters={
              <select
                aria-label="Removed"
                class={hours ? "set" : ""}
                value={hours}
                onChange={e => setHours(+e.currentTarget.value)}>
                {periods.map(([value, label]) => (
                  <option value={value}>{label}</option>
                ))}
              </select>
            }
            columns={[
              { head: "Name", class: "name", cell: Name },
              { head: "Details", class: "md details", cell: d => <span title={detailsText(d)}>{detailsText(d)}</span> },
              {
                head: "Removed",
                cell: d => (
                  <a href={"#/history?of=" + encodeURIComponent("device/" + d.name)} title="Show its history">
                    <When time={d.removed} />
                  </a>
                ),
              },
              { head: "By", class: "md where-served", cell: d => d.removed_by },
            ]}
            empty={
              <Empty icon="devices" title="No removed devices">
                <p>A removed device can be restored for 30 days, at any gateway.</p>
              </Empty>
            }
          />
        )}
      </Loaded>
    </>
  )
}
