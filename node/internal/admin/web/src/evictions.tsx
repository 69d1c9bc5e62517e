// Evicting a gateway, and the follow-up tasks.
import { call, may, Refusal, urlOf } from "./api"
import { confirm, Field, More } from "./form"
import { count, moment, names } from "./format"
import { overview, useRead } from "./live"
import type { Eviction, Gateway, JoinedGateway } from "./types"
import { Card, Checks, Table, type Finding } from "./ui"

export const evict = (g: Gateway) =>
  confirm(
    `Evict ${g.name} permanently?`,
    <>
      <p>For a gateway that is lost or stolen. This cannot be undone. Afterwards this page lists what to review.</p>
      <ul class="bullets">
        <li>Its devices move to the other gateways, and all join tokens, API tokens, enrol keys and invitations stop working.</li>
        <li>The cluster key, the gossip key and the WireGuard key are replaced.</li>
        <li>
          <b>Every device needs a new file</b> ({count(overview.value.data?.status.devices ?? 0, "device")}). The old files work
          until you retire the old key.
        </li>
        <li>
          <b>Everybody is logged out</b>, you too, and browsers must trust a new certificate.
        </li>
        <li>
          <b>All user passwords stop working.</b> To log in again, run <code>gatemesh user password NAME</code> at a gateway.
        </li>
      </ul>
      <Field
        label="Possibly compromised since"
        name="since"
        type="datetime-local"
        hint="Gateways that joined since then get the new keys only when you admit them. Empty: all gateways get the keys."
      />
      <Field label="Type its name to confirm" name="name" required />
    </>,
    {
      submit: "Evict gateway",
      danger: true,
      async run(v) {
        if (v.name != g.name) throw new Refusal("that is not its name", `type \`${g.name}\``)
        await call("evictGateway", g.id, { since: v.since ? new Date(v.since).toISOString() : undefined })
        return `Evicted ${g.name}.`
      },
    },
  )

const admit = (g: JoinedGateway) =>
  confirm(
    `Admit ${g.name || g.id} again?`,
    <p>
      It gets all keys. Do so only if you know the gateway with the ID <code>{g.id}</code>, which joined on {moment(g.joined)} at{" "}
      {g.sponsor}.
    </p>,
    { submit: "Admit gateway", run: () => call("readmitGateway", g.id).then(() => `Admitted ${g.name}.`) },
  )

function Review({ eviction: e }: { eviction: Eviction }) {
  const todo: Finding[] = (e.exposed ?? []).map(x => ({
    result: x.done ? "ok" : "warn",
    text: "exposed: " + x.what,
    hint: x.remedy,
    advice: x.advice,
  }))
  const warn = (who: unknown[] | null, text: string, hint: string) => who?.length && todo.push({ result: "warn", text, hint })
  warn(
    e.files,
    `a thief can still pose as the cluster to ${names(e.files)}`,
    "renew their files, then retire the old key under Settings, Keys",
  )
  warn(e.passwords, `these users need a new password: ${names(e.passwords)}`, "set them under Users")
  warn(e.api_tokens, `these API tokens are suspended: ${names(e.api_tokens)}`, "recreate the ones that you recognise")
  warn(e.groups, `additions to groups were undone: ${names(e.groups)}`, "repeat the ones that you recognise")
  warn(e.invitations, `invitations were revoked for ${names(e.invitations)}`, "invite them again")
  warn(
    e.refresh_tokens,
    `a thief may have the refresh tokens of ${names(e.refresh_tokens)}`,
    "revoke their sessions at the OpenID provider, and have them log in again before their devices are disabled",
  )
  warn(
    e.suspended,
    `these gateways may have joined with a stolen key: ${names(e.suspended?.map(s => s.name || s.id))}`,
    "they are suspended until you admit them",
  )
  warn(
    e.not_in_sync,
    `these members were not in sync: ${names(e.not_in_sync)}`,
    "look for dropped changes under Settings, Conflicts",
  )
  if (e.more_dropped) warn([e], "more changes were dropped than can be listed", "check all revocations of that time")
  return (
    <div class="stack">
      <Checks checks={todo} />
      {may.administer() && !!e.suspended?.length && (
        <div class="actions">
          {e.suspended.map(s => (
            <button onClick={() => admit(s)}>Admit {s.name || s.id.slice(0, 8)}</button>
          ))}
        </div>
      )}
      <Changes all={e.written} label={`Review its ${count(e.written?.length ?? 0, "recent change")}`} />
      <Changes all={e.late} label={`Review ${count(e.late?.length ?? 0, "change")} at gateways that had not heard of it`} />
      <Changes
        all={e.kept}
        label={`Confirm or undo ${count(e.kept?.length ?? 0, "kept restriction")} under Settings, Conflicts`}
      />
      <Changes
        all={e.dropped}
        label={`Apply or dismiss ${count(e.dropped?.length ?? 0, "dropped change")} under Settings, Conflicts`}
      />
    </div>
  )
}

export const Evictions = () => (
  <>
    {useRead(urlOf("listEvictions"), { on: ["gateways", "other"], gap: 5000 }).data?.map(e => (
      <Card
        key={e.epoch + e.id}
        title={e.id ? `Evicted: ${e.name || e.id}` : "All keys were replaced"}
        lead={`On ${moment(e.at)} at ${e.by}.`}>
        <Review eviction={e} />
      </Card>
    ))}
  </>
)

function Changes({ all, label }: { all: Eviction["written"]; label: string }) {
  if (!all?.length) return null
  return (
    <More label={label}>
      <Table
        rows={all.slice(0, 500)}
        id={w => w.gateway + w.kind + w.id + w.fields}
        columns={[
          {
            head: "Changed",
            cell: w => (
              <>
                {w.name || w.id}
                <small>{w.kind}</small>
              </>
            ),
          },
          { head: "Fields", class: "md prose", cell: w => w.fields?.join(", ") },
          { head: "When", class: "prose", cell: w => `${moment(w.at)} at ${w.gateway}` },
        ]}
      />
      {all.length > 500 && (
        <p>
          <code>gatemesh gateway evicted</code> lists the rest.
        </p>
      )}
    </More>
  )
}
