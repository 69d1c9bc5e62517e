// Devices that need a login of their owner: the owner's controls, and the administrator's list of requirements.
import { call, loginReason, may, me, Refusal, urlOf } from "./api"
import { Menu, notify, notifyFailure } from "./dialog"
import { confirm, Field, Select } from "./form"
import { count, moment, number } from "./format"
import { useRead } from "./live"
import { rename, route } from "./route"
import type { Device, LoginRequirement, OwnDeviceList } from "./types"
import { Badge, Card, type Column, Empty, Facts, Loaded, Note, Said, State, Table } from "./ui"

const units: [seconds: number, name: string][] = [
  [86400, "day"],
  [3600, "hour"],
  [60, "minute"],
]

const unitOf = (seconds: number) => units.find(([size]) => seconds % size == 0) ?? units[2]

function lifetime(seconds: number) {
  const [size, name] = unitOf(seconds)
  return count(seconds / size, name)
}

export const isLocked = (d: Device) => !!d.login && !d.login.until
const canUnlock = (d: Device) => !!d.login && d.enabled && !d.expired

/** Describes the login state on a device's page; undefined if the device needs no login. */
export function loginText({ login, owner }: Device) {
  if (!login) return undefined
  if (login.until) return "until " + moment(login.until)
  return owner
    ? `required; locked until ${owner} logs in${login.url ? " at " + login.url : ""}`
    : "required; locked, because it has no owner"
}

/** Shows the login page, and then the page at the given address. */
export async function logInAgain(purpose: string, address: string) {
  await call("logOut").catch(() => {}) // the login may have ended
  rename(address)
  loginReason.value = new Refusal("log in again to " + purpose, "this needs a recent login")
  me.value = null
}

const logInDevice = (d: Device) => call("logInDevice", d.id).then(l => `Unlocked ${d.name} until ${moment(l.until!)}.`)

/** Unlocks a device. It asks first, unless this page was opened through the device's own tunnel. */
function unlock(d: Device, list: OwnDeviceList) {
  if (!list.fresh_login) return logInAgain("unlock " + d.name, "#/connect/" + encodeURIComponent(d.name))
  if (d.name == list.current) return logInDevice(d).then(notify, notifyFailure)
  confirm(
    `Unlock ${d.name}?`,
    <>
      <p>Continue only if you have this device with you. Whoever holds its key gets access for {lifetime(d.login!.lifetime)}.</p>
      <Facts of={{ Address: d.endpoint || "not connected", Host: d.client?.hostname }} />
    </>,
    { submit: "Unlock device", run: () => logInDevice(d) },
  )
}

const lock = (d: Device) =>
  confirm(`Lock ${d.name}?`, <p>Its connections end at once. It reaches only this page until you unlock it again.</p>, {
    submit: "Lock device",
    run: () => call("logOutDevice", d.id).then(() => `Locked ${d.name}.`),
  })

/** Shows the state of the device that the link names, or else of the device from which the page was opened. */
export function UnlockNote({ list }: { list?: OwnDeviceList }) {
  const [section, named] = route.value
  const d = list?.devices?.find(d => d.name == (section == "connect" ? named : list.current))
  if (!list || !d || !canUnlock(d)) return null
  const { until, lifetime: seconds } = d.login!
  const button = (
    <button class={until ? "" : "primary"} onClick={() => unlock(d, list)}>
      {until ? "Renew" : "Unlock"}
    </button>
  )
  return (
    <div class="banner">
      <Note tone={until ? "ok" : "warn"} action={button}>
        <b>{until ? `${d.name} is unlocked until ${moment(until)}.` : `${d.name} is locked.`}</b>
        <p>{until ? "After that it reaches only this page." : `Unlock it to use the VPN for ${lifetime(seconds)}.`}</p>
      </Note>
    </div>
  )
}

/** The column of a person's devices that shows their logins; false if no device needs a login. */
export const loginColumn = (list: OwnDeviceList): Column<Device> | false =>
  !!list.devices?.some(d => d.login) && {
    head: "Login",
    cell: d =>
      canUnlock(d) ? (
        <div class="device-login">
          {d.login!.until ? <span>until {moment(d.login!.until)}</span> : <State tone="warn">Locked</State>}
          <button
            aria-label={`${isLocked(d) ? "Unlock" : "Lock"} ${d.name}`}
            onClick={() => (isLocked(d) ? unlock(d, list) : lock(d))}>
            {isLocked(d) ? "Unlock" : "Lock"}
          </button>
        </div>
      ) : (
        "–"
      ),
  }

function editRequirement(r?: LoginRequirement) {
  const seconds = r?.lifetime ?? 12 * 3600,
    [size] = unitOf(seconds)
  confirm(
    r ? "Change the login for " + r.devices : "Require a login",
    <>
      <p>
        {r
          ? "A shorter time also applies to the current logins."
          : "The devices are locked at once, and reach only this page until their owner has logged in and unlocked them."}
      </p>
      {!r && <Field label="Devices" name="devices" required placeholder="tag:laptop" hint="tag:NAME or group:NAME" />}
      <Field label="A login lasts" name="amount" type="number" min={1} required defaultValue={seconds / size} />
      <Select label="Unit" name="unit" initial={size} options={units.map(([size, name]) => [size, name + "s"])} />
    </>,
    {
      submit: r ? "Save" : "Require login",
      force: r ? "Save anyway" : "Require anyway",
      run: (v, s) =>
        call("requireLogin", { devices: r?.devices ?? v.devices, lifetime: +v.amount * +v.unit, force: s.forced }).then(
          () => "Saved the requirement.",
        ),
    },
  )
}

const removeRequirement = (r: LoginRequirement) =>
  confirm(`Stop requiring a login for ${r.devices}?`, <p>The key of such a device is then enough to connect.</p>, {
    submit: "Remove requirement",
    force: "Remove anyway",
    danger: true,
    run: (_, s) =>
      call("requireLogin", { devices: r.devices, lifetime: 0, force: s.forced }).then(() => "Removed the requirement."),
  })

const requirementColumns = (): (Column<LoginRequirement> | false)[] => [
  {
    head: "Devices",
    class: "prose",
    cell: r => (
      <>
        {r.devices} {r.problem && <Badge tone="warn">{r.ownerless ? "no owner" : "no effect"}</Badge>}
        {r.problem && (
          <small>
            <Said text={r.problem} />
          </small>
        )}
      </>
    ),
  },
  { head: "Login lasts", cell: r => lifetime(r.lifetime) },
  { head: "Locked now", class: "md", cell: r => `${number(r.locked)} of ${number(r.selected)}` },
  may.administer() && {
    head: "Actions",
    class: "act",
    cell: r => (
      <Menu
        label={"Actions for " + r.devices}
        items={[
          ["Change", () => editRequirement(r)],
          ["Remove", () => removeRequirement(r), true],
        ]}
      />
    ),
  },
]

export function LoginRequirements() {
  const read = useRead(urlOf("showLoginPolicy"), { on: ["other", "devices"], gap: 1000, every: 10_000 }),
    url = !!read.data?.requirements?.length && read.data.url
  return (
    <Card
      title="Required logins"
      lead={"These devices reach only this page until their owner has logged in" + (url ? ` at ${url}.` : ".")}
      actions={may.administer() && <button onClick={() => editRequirement()}>Require a login</button>}>
      <Loaded read={read}>
        {p => (
          <Table
            rows={p.requirements ?? []}
            id={r => r.devices}
            empty={<Empty title="No device needs a login" />}
            columns={requirementColumns()}
          />
        )}
      </Loaded>
    </Card>
  )
}
