// A program that uses dockerode, the client for Node.js, as its documentation shows it.
//
// dockerode.js SOCKET ADDRESS IMAGE: makes a swarm of the node behind the socket, works with it, and leaves it. The image
// is on the node; its program runs until it is stopped.

const assert = require('node:assert/strict');
const fs = require('node:fs');
const os = require('node:os');
const Docker = require('dockerode');

const [socketPath, address, image] = process.argv.slice(2);
const docker = new Docker({ socketPath });

/** The call fails as programs expect it. */
async function refused(statuses, text, call) {
  const error = await call().then(() => assert.fail(`accepted: ${call}`), (error) => error);
  assert.ok(statuses.includes(error.statusCode) && error.json.message.includes(text), `${error.statusCode} ${error}`);
}

/** Waits until the attempt succeeds. */
async function eventually(attempt) {
  const until = Date.now() + 60_000;
  for (;;) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > until) throw error;
      await new Promise((resolve) => setTimeout(resolve, 50));
    }
  }
}

const running = (service, count) =>
  eventually(async () => {
    const filters = { service: [service], 'desired-state': ['running'] };
    const tasks = (await docker.listTasks({ filters })).filter((task) => task.Status.State === 'running');
    assert.equal(tasks.length, count);
    return tasks;
  });

const base64 = (text) => Buffer.from(text).toString('base64');

/** Builds with BuildKit: the client opens a session, and sends the files in the request. Returns the last message. */
async function build(dockerfile) {
  const context = fs.mkdtempSync(`${os.tmpdir()}/dockerode-`);
  fs.writeFileSync(`${context}/Other`, `FROM ${image}\nCOPY Other /copied\n`);
  const messages = await docker.buildImage({ context, src: ['Other'] }, { t: 'built', dockerfile, version: '2' });
  let text = '';
  for await (const piece of messages) text += piece;
  fs.rmSync(context, { recursive: true });
  return JSON.parse(text.trim().split('\n').pop());
}

async function main() {
  const built = await build('Other');
  assert.ok(built.aux?.ID, JSON.stringify(built));
  assert.equal((await docker.getImage('built').inspect()).Id, built.aux.ID);
  assert.match((await build('Missing')).error, /Missing/);

  await refused([503], 'This node is not a swarm manager', () => docker.listServices());
  const events = await docker.getEvents({ filters: { scope: ['swarm'] } });
  const heard = [];
  events.on('data', (lines) => heard.push(...lines.toString().trim().split('\n').map((line) => JSON.parse(line))));
  // `AcceptancePolicy` is of the first versions of the API.
  const nodeId = await docker.swarmInit({
    ListenAddr: '0.0.0.0:2377', AdvertiseAddr: address, ForceNewCluster: false,
    Spec: { AcceptancePolicy: { Policies: [{ Role: 'MANAGER', Autoaccept: false }] }, Orchestration: {}, Raft: {} },
  });
  const network = await docker.createNetwork({ Name: 'back', Driver: 'overlay', CheckDuplicate: true });
  const swarm = await docker.swarmInspect();
  await docker.swarmUpdate({ version: swarm.Version.Index, ...swarm.Spec, Dispatcher: { HeartbeatPeriod: 2e9 } });
  assert.equal((await docker.swarmInspect()).Spec.Dispatcher.HeartbeatPeriod, 2e9);

  const [{ Version: { Index: version }, Spec: spec }] = await docker.listNodes();
  const node = docker.getNode(nodeId);
  await node.update({ version, ...spec, Labels: { 'com.example/Disk': 'ssd' } });
  assert.deepEqual((await node.inspect()).Spec.Labels, { 'com.example/Disk': 'ssd' });
  await refused([400, 500], 'is a cluster manager and is a member', () => node.remove({ force: true }));

  const secret = await docker.createSecret({ Name: 'key', Data: base64('secret'), Labels: {} });
  const config = await docker.createConfig({ Name: 'settings', Data: base64('x: 1'), Labels: {} });
  const stored = await docker.getSecret(secret.id).inspect();
  await refused([400], 'only updates to Labels are allowed', () =>
    docker.getSecret(secret.id).update({ version: stored.Version.Index, Name: 'other' }));
  await docker.getSecret(secret.id).update({ version: stored.Version.Index, Name: 'key', Labels: { a: '' } });
  assert.deepEqual((await docker.getSecret(secret.id).inspect()).Spec.Labels, { a: '' });

  // Names of fields in another case, as some programs write them.
  const agent = await docker.createService({
    name: 'agent', taskTemplate: { containerSpec: { image } }, mode: { global: {} }, labels: { Mode: 'a', mode: 'b' },
  });
  const shown = (await agent.inspect()).Spec;
  assert.deepEqual([shown.Mode, shown.Labels], [{ Global: {} }, { Mode: 'a', mode: 'b' }]);
  await running('agent', 1);

  const service = await docker.createService({
    Name: 'web',
    TaskTemplate: {
      ContainerSpec: {
        Image: image,
        Secrets: [{ SecretID: secret.id, SecretName: 'key', File: { Name: 'key', UID: '0', GID: '0', Mode: 0o444 } }],
        Configs: [{ ConfigID: config.id, ConfigName: 'settings', File: { Name: '/s', UID: '0', GID: '0', Mode: 0o444 } }],
      },
      Networks: [{ Target: 'back', Aliases: ['www'] }], RestartPolicy: { Condition: 'any' }, Placement: null,
    },
    Mode: { Replicated: { Replicas: 2 } },
    EndpointSpec: { Ports: [{ TargetPort: 80, PublishMode: 'host' }, { TargetPort: 80, PublishedPort: 8080 }] },
  });
  const tasks = await running('web', 2);
  const ports = tasks.map((task) => task.Status.PortStatus.Ports[0].PublishedPort);
  assert.ok(ports.every((port) => port > 1024) && ports[0] !== ports[1], `${ports}`);
  const before = await service.inspect();
  assert.ok(before.Endpoint.VirtualIPs.every((vip) => /^10\..*\/24$/.test(vip.Addr)), before.Endpoint.VirtualIPs);
  before.Spec.Mode.Replicated.Replicas = 3;
  await service.update({ version: before.Version.Index, ...before.Spec });
  const more = await running('web', 3);
  assert.ok(tasks.every((task) => more.some((other) => other.ID === task.ID)), 'an unchanged spec replaced tasks');
  const logs = await service.logs({ stdout: true, stderr: true });
  assert.ok(logs);

  await refused([400, 409], 'in use by service', () => network.remove());
  await service.remove();
  await agent.remove();
  await refused([404], 'service web not found', () => docker.getService('web').inspect());
  await eventually(() => docker.getSecret(secret.id).remove());
  await eventually(() => docker.getConfig(config.id).remove());
  await eventually(() => network.remove());
  await eventually(async () => {
    const told = heard.map((event) => `${event.Type} ${event.Action} ${event.Actor.Attributes.name}`);
    for (const wanted of ['network create back', 'service create web', 'service remove web', 'secret create key']) {
      assert.ok(told.includes(wanted), `${wanted} is not in ${told}`);
    }
  });
  events.destroy();
  await docker.swarmLeave({ force: true });
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
