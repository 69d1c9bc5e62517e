// provider.mjs MODULES PORT REDIRECT-URI...: an OpenID provider on 127.0.0.1, with the client gatemesh / Cl1ent.secret.
// people.json in the working directory maps names to groups, and is read for each request. Each start has a new key.
import { generateKeyPairSync, randomUUID } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { text } from 'node:stream/consumers';

const [modules, port, ...redirects] = process.argv.slice(2);
const { Provider } = await import(`${modules}/node_modules/oidc-provider/lib/index.js`);
const groupsOf = (name) => JSON.parse(readFileSync('people.json'))[name] ?? undefined;
const key = generateKeyPairSync('rsa', { modulusLength: 2048 }).privateKey.export({ format: 'jwk' });

const provider = new Provider(`http://127.0.0.1:${port}`, {
  jwks: { keys: [{ ...key, kid: randomUUID(), use: 'sig', alg: 'RS256' }] },
  cookies: { keys: ['test'] },
  clients: [{
    client_id: 'gatemesh', client_secret: 'Cl1ent.secret', redirect_uris: redirects,
    grant_types: ['authorization_code', 'refresh_token'],
  }],
  claims: { openid: ['sub'], profile: ['preferred_username'], groups: ['groups'] },
  features: { devInteractions: { enabled: false } }, // their pages load a font from the internet
  pkce: { required: () => true },
  rotateRefreshToken: true,
  findAccount: (ctx, id) => {
    const name = id.replace(/^id-/, '');
    const groups = groupsOf(name);
    return groups && { accountId: id, claims: () => ({ sub: id, preferred_username: name, groups }) };
  },
});

provider.use(async (ctx, next) => {
  if (!ctx.path.startsWith('/interaction/')) return next();
  const { params } = await provider.interactionDetails(ctx.req, ctx.res);
  if (ctx.method === 'GET') {
    ctx.type = 'html';
    ctx.body = `<!doctype html><title>Lab</title><link rel="icon" href="data:,"><form method="post">
      <input name="login"><input name="password" type="password"><button type="submit">Log in</button></form>`;
    return;
  }
  const form = new URLSearchParams(await text(ctx.req));
  let result = { error: 'access_denied' };
  if (groupsOf(form.get('login')) && form.get('password') === 'Passw0rd.1') {
    const accountId = `id-${form.get('login')}`;
    const grant = new provider.Grant({ accountId, clientId: params.client_id });
    grant.addOIDCScope(params.scope);
    result = { login: { accountId }, consent: { grantId: await grant.save() } };
  }
  ctx.status = 303;
  ctx.redirect(await provider.interactionResult(ctx.req, ctx.res, result));
});
provider.listen(port, '127.0.0.1');
