// Requests in the form that Headlamp's source gives them. Its pages ask through a proxy, which shows the kubeconfig's certificate and passes the browser's headers on.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { on, once } from 'node:events';
import { request } from 'node:https';
import { text } from 'node:stream/consumers';
import { KubeConfig } from '@kubernetes/client-node';
import WebSocket from 'ws';

const kubectl = (...words) => execFileSync('kubectl', ['-n', 'headlamp', ...words]);
kubectl('create', 'namespace', 'headlamp');
kubectl('create', 'deployment', 'web', '--image=keelson.dev/web:1', '--', 'sh', '-c', 'echo begun; exec serve');
kubectl('rollout', 'status', 'deployment/web', '--timeout=90s');

const config = new KubeConfig();
config.loadFromDefault();
const tls = {};
await config.applyToHTTPSOptions(tls);
const { server } = config.getCurrentCluster();
const BROWSER = { origin: 'http://localhost:4466', 'sec-fetch-site': 'cross-site' };
const PROXIED = { ...BROWSER, 'x-forwarded-for': '127.0.0.1' };

async function send(method, path, body, headers) {
  const type = method === 'PATCH' ? 'application/merge-patch+json' : 'application/json';
  const sent = request(server + path, { ...tls, method, headers: { 'content-type': type, ...headers } });
  return (await once(sent.end(JSON.stringify(body)), 'response'))[0];
}

async function ask(method, path, body, accept = 'application/json') {
  const answer = await send(method, path, body, { ...PROXIED, accept });
  const said = await text(answer);
  assert.ok(answer.statusCode < 300, `${method} ${path}: ${said}`);
  return said.startsWith('{') ? JSON.parse(said) : said;
}

/** Listens on a WebSocket until a message is the wanted one, and answers with the protocol. */
async function hear(path, protocols, isWanted, begin = () => {}) {
  const socket = new WebSocket(server.replace('https', 'wss') + path, ['base64.binary.k8s.io', ...protocols], { ...tls, headers: PROXIED });
  socket.on('open', () => begin(socket));
  for await (const [message] of on(socket, 'message', { signal: AbortSignal.timeout(90_000) })) if (isWanted(message)) break;
  socket.terminate();
  return socket.protocol;
}

// Without the proxy it is another site that uses a browser's certificate, and that gets no leave to name a proxy.
assert.ok([401, 403].includes((await send('GET', '/api/v1/pods', undefined, BROWSER)).resume().statusCode));
const preflight = await send('OPTIONS', '/api/v1/pods', undefined, { ...BROWSER, 'access-control-request-method': 'GET', 'access-control-request-headers': 'x-forwarded-for' });
assert.equal(preflight.resume().headers['access-control-allow-origin'], undefined);

assert.equal(await ask('GET', '/healthz'), 'ok');
const rules = await ask('POST', '/apis/authorization.k8s.io/v1/selfsubjectrulesreviews', { spec: { namespace: 'default' } });
assert.ok(rules.status.resourceRules.some((rule) => rule.verbs.includes('*')));
const who = await ask('POST', '/apis/authentication.k8s.io/v1/selfsubjectreviews', { apiVersion: 'authentication.k8s.io/v1', kind: 'SelfSubjectReview' });
assert.ok(who.status.userInfo.groups.includes('system:authenticated'));

// It takes the kind of the items from that of their list.
for (const root of ['/api', '/apis']) {
  const { items } = await ask('GET', root, undefined, 'application/json;v=v2;g=apidiscovery.k8s.io;as=APIGroupDiscoveryList');
  for (const { metadata, versions: [{ version, resources }] } of items) {
    for (const { resource, responseKind } of resources.filter(({ verbs }) => verbs.includes('list'))) {
      const list = await ask('GET', [root, metadata?.name, version, resource].filter(Boolean).join('/'));
      assert.deepEqual([list.kind, Array.isArray(list.items)], [`${responseKind.kind}List`, true]);
    }
  }
}

const PODS = '/api/v1/namespaces/headlamp/pods';
const pods = await ask('GET', PODS);
const { metadata: { name }, status } = pods.items[0];
assert.deepEqual(status.containerStatuses[0].lastState, {}, 'it looks into this without asking');
assert.equal((await ask('GET', '/api/v1/nodes/node-1/proxy/stats/summary')).node.nodeName, 'node-1');
await hear(`${PODS}?watch=1&fieldSelector=metadata.name%3D${name}`, [], (event) => JSON.parse(event).object.metadata.name === name);
await hear(`${PODS}/${name}/log?container=web&previous=false&timestamps=false&follow=true&tailLines=100`, [], (line) => atob(line) === 'begun\n');

const CHANNELS = ['v4.channel.k8s.io', 'v3.channel.k8s.io', 'v2.channel.k8s.io', 'channel.k8s.io'];
const terminal = (path) => hear(`${PODS}/${name}/${path}`, CHANNELS, (out) => out.includes('4242'), (socket) => socket.send(Buffer.from('\0echo $((2121*2))\n')));
assert.equal(await terminal('exec?container=web&command=sh&stdin=1&stderr=1&stdout=1&tty=1'), CHANNELS[0]);
const debug = { name: 'debug', image: 'keelson.dev/web:1', command: ['sh'], tty: true, stdin: true, stdinOnce: true };
await ask('PATCH', `${PODS}/${name}/ephemeralcontainers`, { spec: { ephemeralContainers: [debug] } });
await hear(`${PODS}?watch=1&resourceVersion=${pods.metadata.resourceVersion}`, [], (event) => JSON.parse(event).object.status.ephemeralContainerStatuses?.[0].state.running);
await terminal('attach?container=debug&stdin=true&stderr=true&stdout=true&tty=true');

// Bodies without a kind.
assert.equal((await ask('POST', `${PODS}/${name}/eviction`, { metadata: { name, namespace: 'headlamp' } })).status, 'Success');
const scale = await ask('PUT', '/apis/apps/v1/namespaces/headlamp/deployments/web/scale', { metadata: { name: 'web', namespace: 'headlamp' }, spec: { replicas: 2 } });
assert.equal(scale.spec.replicas, 2);
kubectl('delete', 'deployment', 'web');
