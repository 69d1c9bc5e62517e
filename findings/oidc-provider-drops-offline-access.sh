#!/usr/bin/env bash
# oidc-provider 9.16.1 drops the scope offline_access from a request without prompt=consent, although the person is
# shown the consent page in both cases and agrees. No error or warning comes, only no refresh token.
# OpenID Connect Core 1.0, section 11, asks for that.
set -euo pipefail
seen='without prompt: pages login consent; scope "openid"; refresh token: false
prompt=consent: pages login consent; scope "openid offline_access"; refresh token: true'

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
echo '{}' >package.json
npm install --silent --ignore-scripts --no-audit --no-fund oidc-provider@9.16.1
cat >run.mjs <<'JS'
import { createServer } from 'node:http';
import { once } from 'node:events';
import { Provider } from 'oidc-provider';

const server = createServer().listen(0, '127.0.0.1');
await once(server, 'listening');
const issuer = `http://127.0.0.1:${server.address().port}`;
const client = { client_id: 'app', redirect_uri: 'https://app.test/back' };
server.on('request', new Provider(issuer, {
  clients: [{ client_id: 'app', client_secret: 's', redirect_uris: [client.redirect_uri], grant_types: ['authorization_code', 'refresh_token'] }],
}).callback());

for (const [name, extra] of [['without prompt', {}], ['prompt=consent', { prompt: 'consent' }]]) {
  const cookies = new Map(), pages = [];
  let url = `${issuer}/auth?${new URLSearchParams({ ...client, response_type: 'code', scope: 'openid offline_access', ...extra })}`, body;
  while (url.startsWith(issuer)) {
    const r = await fetch(url, { method: body ? 'POST' : 'GET', body, redirect: 'manual', headers: { cookie: [...cookies.values()].join('; ') } });
    for (const c of r.headers.getSetCookie()) cookies.set(c.split('=')[0], c.split(';')[0]);
    if (r.headers.has('location')) {
      [url, body] = [new URL(r.headers.get('location'), issuer).href, undefined];
    } else {
      pages.push((await r.text()).match(/name="prompt" value="(\w+)"/)[1]);
      body = new URLSearchParams({ prompt: pages.at(-1), login: 'alice', password: 'x' });
    }
  }
  const token = await (await fetch(`${issuer}/token`, {
    method: 'POST', headers: { authorization: `Basic ${btoa('app:s')}` },
    body: new URLSearchParams({ ...client, grant_type: 'authorization_code', code: new URL(url).searchParams.get('code') }),
  })).json();
  console.log(`${name}: pages ${pages.join(' ')}; scope "${token.scope}"; refresh token: ${'refresh_token' in token}`);
}
process.exit();
JS
got=$(node run.mjs 2>log | grep -v 'oidc-provider NOTICE') || { cat log; exit 1; }
echo "$got"
[ "$got" = "$seen" ]
