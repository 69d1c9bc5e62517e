// The list of devices.
import { signal } from "@preact/signals"
import { may, urlOf } from "./api"
import { deviceActions, DeviceState, Marks } from "./device"
import { Menu, show } from "./dialog"
import { AddDevice, AddDevices } from "./enrol"
import { bytes, count, lasting, number } from "./format"
import { Invite } from "./invite"
import { gateways, overview, useRead } from "./live"
import { deviceLink, go, route } from "./route"
import type { Device } from "./types"
import { type Column, Empty, Heading, Icon, Loaded, Pager, pageSize, Search, Table, When } from "./ui"

const everything = { q: "", state: "", gateway: "", sort: "name", offset: 0 }

/** The filter is kept while a device's page is open. */
const filter = signal(everything)
const narrow = (by: Partial<typeof everything>) => void (filter.value = { ...filter.value, offset: 0, ...by })

/** Opens the device list with a filter. */
export function showDevices(by: Partial<typeof everything>) {
  filter.value = { ...everything, ...by }
  go("#/devices")
}

/** The shared header of the lists of devices, invitations and enrol keys. */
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
            <button class="primary" onClick={() => show(<AddDevice />)}>
              <Icon name="plus" />
              Add device
            </button>
          </>
        )}
      </Heading>
      {may.operate() && (
        <nav class="tabs" aria-label="Devices">
          {tab("devices", "All devices")}
          {tab("invitations", "Invitations")}
          {tab("enrol-keys", "Enrol keys")}
        </nav>
      )}
    </>
  )
}

const states = [
  ["", "Any state"],
  ["connected", "Connected"],
  ["offline", "Offline"],
  ["pending", "Awaiting approval"],
  ["disabled", "Disabled"],
  ["expired", "Expired"],
  ["dependent", "At risk"],
  ["stranded", "No running gateway"],
  ["problems", "With problems"],
]

const columns = (): (Column<Device> | false)[] => [
  {
    head: "Name",
    sort: "name",
    class: "name",
    cell: d => (
      <>
        <a href={deviceLink(d.id)}>{d.name}</a>
        <Marks device={d} />
        <small>{[d.addresses?.[0], d.networks?.join(", "), d.owner, d.note].filter(s => s).join(" · ")}</small>
      </>
    ),
  },
  {
    head: "Gateway",
    sort: "gateway",
    cell: d => (
      <>
        <DeviceState device={d} />
        {d.gateway && d.since && <small class="indent">for {lasting(d.since)}</small>}
      </>
    ),
  },
  {
    head: "Connects from",
    class: "lg",
    cell: d =>
      d.endpoint && (
        <>
          {d.endpoint}
          <small>{d.reach?.proxy ? "relayed by " + d.reach.proxy : "direct"}</small>
        </>
      ),
  },
  { head: "Handshake", sort: "-last_handshake", class: "md", cell: d => <When time={d.last_handshake} none="–" /> },
  { head: "Expires", sort: "expires", class: "md", cell: d => <When time={d.expires} /> },
  {
    head: "Traffic",
    sort: "-traffic",
    class: "md end",
    cell: d => (d.rx_bytes + d.tx_bytes ? bytes(d.rx_bytes + d.tx_bytes) : <span class="soft">–</span>),
  },
  may.operate() && {
    head: "Actions",
    class: "act",
    cell: d => <Menu label={"Actions for " + d.name} items={deviceActions(d)} />,
  },
]

export function Devices() {
  const f = filter.value
  const read = useRead(urlOf("listDevices", { ...f, limit: pageSize }), { on: ["devices"], gap: 500, every: 2000 })
  const empty =
    f.q || f.state || f.gateway ? (
      <Empty icon="search" title="No device matches">
        <p>The search covers names, notes, owners, tags, addresses and keys.</p>
        <button onClick={() => narrow(everything)}>Show all devices</button>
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
      <div class="toolbar">
        <Search label="Search devices" value={f.q} onInput={q => narrow({ q })} />
        <select aria-label="State" value={f.state} onChange={e => narrow({ state: e.currentTarget.value })}>
          {states.map(([value, label]) => (
            <option value={value}>{label}</option>
          ))}
        </select>
        <select aria-label="Gateway" value={f.gateway} onChange={e => narrow({ gateway: e.currentTarget.value })}>
          <option value="">Any gateway</option>
          {gateways.value.map(g => (
            <option key={g.id} value={g.name}>
              {g.name}
            </option>
          ))}
        </select>
      </div>
      <div class="card devices">
        <Loaded read={read}>
          {rows => (
            <Table rows={rows} id={d => d.id} columns={columns()} empty={empty} sort={f.sort} onSort={sort => narrow({ sort })} />
          )}
        </Loaded>
        <Pager offset={f.offset} total={read.total} onMove={offset => (narrow({ offset }), scrollTo(0, 0))} />
      </div>
    </>
  )
}
