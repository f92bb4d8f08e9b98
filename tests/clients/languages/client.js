// The test that README.md describes, with the client `etcd3`.
const assert = require("assert");
const { once } = require("events");
const fs = require("fs");
const { Etcd3 } = require("etcd3");

const [ca, user, ...endpoints] = process.argv.slice(2);
const connect = (password = "secret") =>
  new Etcd3({
    // The client sends the host as the TLS server name, and Node rejects an IP address there.
    hosts: endpoints.map((endpoint) => `https://${endpoint.replace("127.0.0.1", "localhost")}`),
    credentials: { rootCertificate: fs.readFileSync(ca) },
    auth: { username: user, password },
    defaultCallOptions: (call) => (call.isStream ? {} : { deadline: Date.now() + 10000 }),
  });
const runnerReply = () => new Promise((resolve) => process.stdin.once("data", resolve));

async function oneMember() {
  await assert.rejects(connect("wrong").get("x"), /authentication failed, invalid user ID or password/);
  const client = connect();
  await client.put(`${user}/b`).value("2");
  await client.put(`${user}/a`).value("1");
  assert.equal(await client.get(`${user}/a`), "1");
  assert.deepEqual(await client.getAll().prefix(`${user}/`).strings(), { [`${user}/a`]: "1", [`${user}/b`]: "2" });

  for (const expected of [true, false]) {
    const { succeeded } = await client
      .if(`${user}/a`, "Value", "==", "1")
      .then(client.put(`${user}/a`).value("3"))
      .else(client.delete().key(`${user}/a`))
      .commit();
    assert.equal(succeeded, expected);
  }
  assert.equal(await client.get(`${user}/a`), null);

  const lease = client.lease(60, { autoKeepAlive: false });
  await lease.put(`${user}/leased`).value("x");
  assert.equal((await lease.keepaliveOnce()).TTL, "60");
  await lease.revoke();
  assert.equal(await client.get(`${user}/leased`), null);

  const watcher = await client.watch().prefix(`${user}/watched/`).create();
  const seen = [];
  const all = new Promise((resolve) =>
    watcher.on("data", ({ events }) => {
      seen.push(...events.map((event) => event.kv.value.toString()));
      if (seen.length >= 107) resolve();
    }),
  );
  for (let i = 0; i < 100; i++) await client.put(`${user}/watched/${i % 7}`).value(i);
  await client.delete().prefix(`${user}/watched/`);
  await all;
  assert.deepEqual(seen, [...Array(100).keys()].map(String).concat(Array(7).fill("")));
  await watcher.cancel();

  await client.lock(`${user}/lock`).do(() => assert.rejects(client.lock(`${user}/lock`).acquire(), /Failed to acquire/));
  await client.lock(`${user}/lock`).do(() => {});

  console.log("revoke");
  await runnerReply();
  await assert.rejects(client.get(`${user}/a`), /etcdserver: permission denied/);
}

async function threeMembers() {
  const client = connect();
  let written = 0;
  // Writes the next key, retrying until it is acknowledged.
  const write = async () => {
    for (const deadline = Date.now() + 30000; ; await new Promise((resolve) => setTimeout(resolve, 50))) {
      try {
        await client.put(`${user}/${String(written).padStart(6, "0")}`).value(written);
        return written++;
      } catch (error) {
        if (Date.now() > deadline) throw error;
      }
    }
  };
  // These go to all members. A new token reaches the others a moment later, and this client reauthenticates for a write, but not
  // for a watch.
  for (let i = 0; i < 100; i++) await write();
  const watcher = client.watch().prefix(`${user}/`).startRevision(1).watcher();
  // A write that was not acknowledged may still have been applied, so values may appear twice.
  const seen = new Set();
  watcher.on("data", ({ events }) => events.forEach((event) => seen.add(event.kv.value.toString())));
  await once(watcher, "connected");
  console.log("kill");
  let replied = false;
  runnerReply().then(() => (replied = true));
  while (!replied) await write();
  for (let i = 0; i < 100; i++) await write();
  const expected = [...Array(written).keys()].map(String);
  assert.deepEqual(Object.values(await client.getAll().prefix(`${user}/`).strings()), expected);
  // If its member was killed, the watcher resumes on another member.
  while (!seen.has(expected[written - 1])) await once(watcher, "data");
  assert.deepEqual([...seen], expected);
}

(endpoints.length === 1 ? oneMember() : threeMembers()).then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
