// A person's own devices, and the page behind an invitation.
import { useState } from "preact/hooks"
import { call, logIn, me, urlOf } from "./api"
import { DeviceState } from "./device"
import { logInAgain, loginColumn, UnlockNote } from "./device_login"
import { Dialog, Done, show } from "./dialog"
import { DeviceFile, KeyField, type MadeFile, useKeyPair } from "./enrol"
import { confirm, Field, Form, FormDialog, More, type Values } from "./form"
import { count } from "./format"
import { KindField } from "./kinds"
import { useLive, useRead } from "./live"
import { link } from "./route"
import type { Device } from "./types"
import { Empty, Entrance, Heading, Icon, Loaded, Note, Table, When } from "./ui"

const useOwnDevices = () => useRead(urlOf("listOwnDevices"), { on: ["devices"], every: 2000 })
const useOwnOnline = (file: MadeFile) => !!useOwnDevices().data?.devices?.some(d => d.id == file.enrolment.device.id && d.gateway)

function AddOwnDevice() {
  const keyPair = useKeyPair()
  async function add(v: Values) {
    const { publicKey, privateKey } = await keyPair(v)
    const enrolment = await call("addOwnDevice", { name: v.name, public_key: publicKey, for: v.for })
    show(<OwnFile enrolment={enrolment} privateKey={privateKey} />)
  }
  return (
    <FormDialog title="Add a device of your own" submit="Create file" run={add}>
      <p>You get a QR code or a file for the WireGuard app. Each device needs its own.</p>
      <Field label="Device name" name="name" required maxLength={24} placeholder="phone" hint="Letters, digits and hyphens." />
      <KindField />
      <More>
        <KeyField />
      </More>
    </FormDialog>
  )
}

function OwnFile(file: MadeFile) {
  const online = useOwnOnline(file)
  return (
    <Dialog title={"Connect " + file.enrolment.device.name} wide>
      <DeviceFile {...file} online={online} own />
      <Done />
    </Dialog>
  )
}

const removeOwn = (d: Device) =>
  confirm(
    `Remove ${d.name}?`,
    <p>It is disconnected, and its file stops working permanently. Do this at once if the device is lost.</p>,
    { submit: "Remove device", danger: true, run: () => call("removeOwnDevice", d.id).then(() => `Removed ${d.name}.`) },
  )

const disableOwn = (d: Device) =>
  confirm(
    `Disable ${d.name}?`,
    <p>It is disconnected. Do this at once if the device is lost. Only an administrator can enable or remove it.</p>,
    { submit: "Disable device", danger: true, run: () => call("removeOwnDevice", d.id).then(() => `Disabled ${d.name}.`) },
  )

/** A device that an administrator has restricted cannot be removed by its owner. */
function OwnAction({ d }: { d: Device }) {
  if (!d.enabled || d.expired) return null
  const [label, action] = d.expires ? ["Disable", disableOwn] : ["Remove", removeOwn]
  return (
    <button aria-label={`${label} ${d.name}`} onClick={() => action(d)}>
      {label}
    </button>
  )
}

export function OwnDevices() {
  const read = useOwnDevices(),
    devices = read.data?.devices ?? [],
    limit = read.data?.limit ?? 0
  const room = devices.length < limit
  const add = () => (read.data?.log_in_to_add ? logInAgain("add a device", location.hash) : show(<AddOwnDevice />))
  const lead = !read.data
    ? " "
    : !limit
      ? "In this cluster you cannot add devices yourself."
      : `You have ${devices.length} of at most ${count(limit, "device")}.${room ? "" : " Remove one to add another."}`
  const empty = (
    <Empty icon="phone" title="You have no devices yet">
      <p>{room ? "Add your phone or computer, and connect it with the WireGuard app." : "Ask an administrator for one."}</p>
    </Empty>
  )
  return (
    <>
      <Heading title="My devices" lead={lead}>
        {room && (
          <button class="primary" onClick={add}>
            <Icon name="plus" />
            Add my device
          </button>
        )}
      </Heading>
      <UnlockNote list={read.data} />
      <div class="card">
        <Loaded read={read}>
          {list => (
            <Table
              rows={devices}
              id={d => d.id}
              empty={empty}
              columns={[
                {
                  head: "Name",
                  cell: d => (
                    <>
                      {d.name}
                      <small class="address">{d.addresses?.[0]}</small>
                    </>
                  ),
                },
                { head: "Gateway", class: loginColumn(list) ? "md" : undefined, cell: d => <DeviceState device={d} /> },
                loginColumn(list),
                { head: "Last seen", class: "md", cell: d => <When time={d.last_seen} none="–" /> },
                { head: "Expires", class: "md", cell: d => <When time={d.expires} /> },
                { head: "Actions", class: "act", cell: d => <OwnAction d={d} /> },
              ]}
            />
          )}
        </Loaded>
      </div>
    </>
  )
}

/** Only a click redeems the code, so e-mail link scanners do not use it up. */
export function Invited() {
  const [file, setFile] = useState<MadeFile>(),
    [spent, setSpent] = useState(!link.value),
    keyPair = useKeyPair()
  const earlier = useRead(!link.value && urlOf("listOwnDevices")).data?.devices?.[0] // before a reload
  async function accept(v: Values) {
    const { publicKey, privateKey } = await keyPair(v) // first, so that a browser without X25519 does not use up the link
    if (!spent) await logIn("logInWithCode", { code: link.value!.code })
    setSpent(true)
    const { invited } = await call("listOwnDevices")
    setFile({ enrolment: await call("addOwnDevice", { name: invited, public_key: publicKey, for: v.for }), privateKey })
  }
  async function leave() {
    if (me.value?.method == "invitation") await call("logOut").catch(() => {}) // it may have ended
    location.reload()
  }
  const other = (
    <button class="quiet" onClick={leave}>
      I have an account
    </button>
  )
  if (file) return <InvitedFile {...file} />
  if (earlier) {
    return (
      <Entrance title="This invitation has been used">
        <p>{earlier.name} was added. Its file cannot be shown again; if you do not have it, ask for another invitation.</p>
        {other}
      </Entrance>
    )
  }
  return (
    <Entrance title="You are invited">
      <Form submit="Get my configuration" run={accept}>
        <p>This link connects one device to the VPN. You get a QR code or a file for the WireGuard app.</p>
        <p>It works once, so have the device at hand.</p>
        <KindField />
        {!spent && me.value && me.value.method != "invitation" && (
          <Note tone="warn">This logs {me.value.name} out in this browser.</Note>
        )}
        <More>
          <KeyField />
        </More>
      </Form>
      {other}
    </Entrance>
  )
}

function InvitedFile(file: MadeFile) {
  useLive()
  const online = useOwnOnline(file)
  return (
    <div class="roomy">
      <Entrance title={"Connect " + file.enrolment.device.name} wide>
        <DeviceFile {...file} online={online} own />
      </Entrance>
    </div>
  )
}
