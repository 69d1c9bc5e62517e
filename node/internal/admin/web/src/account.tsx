// How a person logs in.
import { call, identify, loginReason, me, roles, urlOf } from "./api"
import { attempt, close, Dialog, show } from "./dialog"
import { download } from "./files"
import { confirm, Field, Form, NewPassword, newPassword, OneTimeCode } from "./form"
import { count, date, moment, names } from "./format"
import { useRead } from "./live"
import { go } from "./route"
import type { RecoveryCodes } from "./types"
import { Badge, Card, Copyable, Entrance, Facts, Heading, Icon, QR } from "./ui"
import { useUnsaved } from "./unsaved"

export const methods: Record<string, string> = { password: "password", ldap: "LDAP", oidc: "OpenID Connect" }

/** A person in a directory needs a recent login instead. */
const PresentPassword = () =>
  me.value?.method == "password" ? (
    <Field label="Current password" name="old" type="password" autocomplete="current-password" required />
  ) : null

const changePassword = () =>
  confirm(
    "Change your password",
    <>
      <p>You are logged out everywhere else.</p>
      <PresentPassword />
      <NewPassword label="New password" />
    </>,
    {
      submit: "Save password",
      run: v => call("changeOwnPassword", { old: v.old, new: newPassword(v) }).then(() => "Changed your password."),
    },
  )

function RecoveryCodeList({ codes }: RecoveryCodes) {
  useUnsaved("These codes are shown only now.")
  const text = (codes ?? []).join("\n")
  return (
    <Dialog title="Recovery codes">
      <p>Each works once in place of a one-time code. They are shown only now: keep them safe, and not on the phone.</p>
      <Copyable text={text} what="recovery codes" />
      <div class="buttons">
        <button onClick={close}>I have saved them</button>
      </div>
    </Dialog>
  )
}

export const showRecoveryCodes = (r: RecoveryCodes) => show(<RecoveryCodeList {...r} />)

const setTOTP = (secret: string) => async (v: Record<string, string>) => {
  const recovery = await call("setTOTP", { password: v.old ?? "", secret, code: v.code })
  if (secret) showRecoveryCodes(recovery) // show them first, in case the next request fails
  await identify()
  return secret ? undefined : "One-time codes are off."
}

const OneTimeOrRecoveryCode = () => <OneTimeCode required hint="Or a recovery code." />

const renewRecoveryCodes = () =>
  confirm(
    "Replace your recovery codes?",
    <>
      <p>The current codes stop working.</p>
      <OneTimeOrRecoveryCode />
      <PresentPassword />
    </>,
    {
      submit: "Replace",
      run: v =>
        call("renewOwnRecoveryCodes", { password: v.old ?? "", code: v.code })
          .then(showRecoveryCodes)
          .then(identify),
    },
  )

async function switchTOTPOn() {
  const { secret, url } = await call("newTOTP")
  confirm(
    "Set up one-time codes",
    <>
      <p>Scan this with an authenticator app, or type the secret into it. From then on, every login needs a code.</p>
      <div class="totp">
        <QR text={url} label="QR code for an authenticator app" />
      </div>
      <Copyable text={secret} what="secret" />
      <div class="pair">
        <OneTimeCode required />
        <PresentPassword />
      </div>
    </>,
    { submit: "Switch on", run: setTOTP(secret) },
  )
}

const switchTOTPOff = () =>
  confirm(
    "Switch one-time codes off?",
    <>
      <p>Your password alone is then enough to log in. If your role requires codes, you have to set them up again.</p>
      <OneTimeOrRecoveryCode />
      <PresentPassword />
    </>,
    { submit: "Switch off", danger: true, run: setTOTP("") },
  )

async function logOut() {
  await call("logOut").catch(async e => {
    await call("showCaller") // leads to the login page if the login has ended already
    throw e
  })
  me.value = null
  loginReason.value = undefined
  go("#/")
}

/** The only page shown to a person who must still enter a one-time code, or set codes up. */
export const TOTPMissing = () => (
  <Entrance title={me.value!.totp ? "Enter your one-time code" : "One-time codes are required"}>
    {me.value!.totp ? (
      <Form submit="Log in" run={v => call("confirmLogin", { code: v.code }).then(identify)} focus>
        <OneTimeOrRecoveryCode />
      </Form>
    ) : (
      <>
        <p>Your role needs a code from an authenticator app with every login. Set it up to continue.</p>
        <button class="primary" onClick={() => attempt(switchTOTPOn)}>
          Set up codes
        </button>
      </>
    )}
    <button class="quiet" onClick={() => attempt(logOut)}>
      Log out
    </button>
  </Entrance>
)

export function Account() {
  const { name, role, method, expires, totp, recovery_codes } = me.value!
  const authority = useRead(urlOf("showAuthority")).data
  return (
    <>
      <Heading
        title="Account"
        lead={`${name} · ${roles[role]} · logged in by ${methods[method] ?? method} until ${moment(expires)}`}>
        <button onClick={() => attempt(logOut)}>Log out</button>
      </Heading>
      <div class="stack narrow">
        {method == "password" ? (
          <Card
            title="Password"
            lead="It works at every gateway."
            actions={<button onClick={changePassword}>Change password</button>}
          />
        ) : (
          <Card title="Password" lead="Your company's directory manages it. Change it there." />
        )}
        {method in methods && (
          <>
            <Card
              title="One-time codes"
              lead={
                <>
                  <Badge tone={totp ? "ok" : "idle"}>{totp ? "on" : "off"}</Badge> With codes, a stolen password is not enough.
                </>
              }
              actions={
                totp ? (
                  <button onClick={switchTOTPOff}>Stop using codes</button>
                ) : (
                  <button onClick={() => attempt(switchTOTPOn)}>Set up codes</button>
                )
              }
            />
            {totp && (
              <Card
                title="Recovery codes"
                lead={`You have ${count(recovery_codes, "unused code")}. Each lets you log in once without your phone.`}
                actions={<button onClick={renewRecoveryCodes}>Replace codes</button>}
              />
            )}
          </>
        )}
        {authority?.certificate && (
          <Card
            title="The cluster's certificate"
            lead="Import it into your browser or system, to avoid certificate warnings at all gateways."
            actions={
              <button onClick={() => download("gatemesh-ca.crt", authority.certificate)}>
                <Icon name="download" />
                Download certificate
              </button>
            }>
            <Facts
              of={{
                "Valid only for": names(authority.names, 20),
                "SHA-256": <code>{authority.fingerprint}</code>,
                "Valid until": date(authority.expires),
              }}
            />
          </Card>
        )}
      </div>
    </>
  )
}
