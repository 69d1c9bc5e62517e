// The list of devices.
import { useComputed } from "@preact/signals"
import { may, urlOf } from "./api"
import { deviceActions, DeviceState, Marks } from "./device"
import { currentFilter, currentView, Filters, narrow, noFilter } from "./device_filter"
import { Pick, SelectionBar, useSelection } from "./device_selection"
import { Menu, show } from "./dialog"
import { AddBranch, AddDevice, AddDevices } from "./enrol"
import { bytes, count, duration, lasting, number, percent, rate } from "./format"
import { Invite } from "./invite"
import { overview, useRead } from "./live"
import { progress } from "./progress"
import { deviceLink, route } from "./route"
import type { Device } from "./types"
import { type Column, Empty, Heading, Icon, Loaded, Pager, pageSize, Table, When } from "./ui"

/** The shared header of the lists of devices, invitations, enrol keys and removed devices. */
export function DevicesHeading() {
  const status = overview.value.data?.status
  const tab = (to: string, label: string) => (
    <a href={"#/" + to} aria-current={route.value[0] == to ? "page" : undefined}>
      {label}
    </a>
  )
  return (
    <>
      <Heading title="Devices" lead={status ? `${count(status.devices, "device")}, ${number(status.sessions)} connected` : " "}>
        {may.operate() && (
          <>
            <button onClick={() => show(<Invite />)}>Invite</button>
            <button onClick={() => show(<AddDevices />)}>Add a list</button>
            {may.administer() && <button onClick={() => show(<AddBranch />)}>Add branch</button>}
            <button class="primary" onClick={() => show(<AddDevice />)}>
              <Icon name="plus" />
              Add device
            </button>
          </>
        )}
      </Heading>
      <nav class="tabs" aria-label="Devices">
        {tab("devices", "All devices")}
        {tab("fleet", "By tag")}
        {may.operate() && tab("invitations", "Invitations")}
        {may.operate() && tab("enrol-keys", "Enrol keys")}
        {tab("removed", "Removed")}
      </nav>
    </>
  )
}

const detailsText = (d: Device) =>
  [d.addresses?.[0], d.networks?.join(", "), d.owner, d.note, d.client?.version].filter(s => s).join(" · ")

/** Describes the session of a connected device; "" for other devices. */
const sessionText = (d: Device) =>
  d.endpoint &&
  `Connects from ${d.endpoint}${d.reach?.proxy ? ", relayed by " + d.reach.proxy : ""}${d.since ? ", for " + lasting(d.since) : ""}`

const dash = <span class="soft">–</span>

const lossText = ({ quality: q }: Device) => (q?.packets ? percent(q.loss_percent) : "–")
const roundTripText = ({ quality: q }: Device) => (q?.round_trip_ms ? duration(q.round_trip_ms) : "–")

/** With quality, the loss and the round trip replace the traffic. */
const columns = (quality: boolean): (Column<Device> | false)[] => [
  {
    head: "Name",
    sort: "name",
    class: "name",
    cell: d => (
      <>
        <a href={deviceLink(d.id)}>{d.name}</a>
        <Marks device={d} />
        <small class="sm">{quality ? `Loss ${lossText(d)} · ${roundTripText(d)}` : detailsText(d)}</small>
      </>
    ),
  },
  { head: "Details", sort: "address", class: "md details", cell: d => <span title={detailsText(d)}>{detailsText(d)}</span> },
  {
    head: "Gateway",
    sort: "gateway",
    class: "where-served",
    cell: d => (
      <span title={sessionText(d)}>
        <DeviceState device={d} />
      </span>
    ),
  },
  { head: "Last seen", sort: "-last_seen", class: "md", cell: d => <When time={d.last_seen} none="–" /> },
  { head: "Expires", sort: "expires", class: "lg", cell: d => <When time={d.expires} /> },
  quality && { head: "Loss", sort: "-loss", class: "md end", cell: lossText },
  quality && { head: "Round trip", sort: "-round_trip", class: "md end", cell: roundTripText },
  !quality && { head: "Rate", sort: "-rate", class: "md end", cell: d => (d.rate ? rate(d.rate.rx + d.rate.tx) : dash) },
  !quality && {
    head: "Last 24 h",
    sort: "-traffic",
    class: "lg end",
    cell: d => (d.rx_bytes + d.tx_bytes ? bytes(d.rx_bytes + d.tx_bytes) : dash),
  },
  may.operate() && {
    head: "Actions",
    class: "act",
    cell: d => <Menu label={"Actions for " + d.name} items={deviceActions(d)} />,
  },
]

export function Devices() {
  const filter = currentFilter(),
    view = currentView()
  useSelection(filter)
  const paused = useComputed(() => !!progress.value).value // reading the list would slow a large change down
  const read = useRead(!paused && urlOf("listDevices", { ...view, limit: pageSize }), { on: ["devices"], gap: 500, every: 2000 })
  const empty = Object.values(filter).some(v => v) ? (
    <Empty icon="search" title="No device matches">
      <p>The search covers names, notes, owners, tags, keys, addresses, and the addresses behind branches.</p>
      <button onClick={() => narrow(noFilter)}>Show all devices</button>
    </Empty>
  ) : (
    <Empty icon="devices" title="No devices yet">
      <p>
        {may.operate()
          ? "Add one to get its QR code, or invite somebody to add their own."
          : "An administrator or operator adds them."}
      </p>
    </Empty>
  )
  return (
    <>
      <DevicesHeading />
      <Filters />
      <div class="card devices">
        <Loaded read={read}>
          {rows => (
            <>
              {rows.length > 0 && <SelectionBar filter={filter} total={read.total} />}
              <Table
                rows={rows}
                id={d => d.id}
                columns={columns(/loss|round_trip/.test(view.sort))}
                empty={empty}
                sort={view.sort || "name"}
                onSort={sort => narrow({ sort })}
                pick={d => <Pick devices={d ? [d] : rows} label={"Select " + (d?.name ?? "this page")} />}
              />
            </>
          )}
        </Loaded>
        <Pager offset={view.offset} total={read.total} onMove={offset => (narrow({ offset }), scrollTo(0, 0))} />
      </div>
    </>
  )
}
