// Executes the commands of events.py with the client `etcd3`.
const { once } = require("events");
const readline = require("readline");
const { Etcd3 } = require("etcd3");

let client;
const commands = {
  connect(port, username, password) {
    client = new Etcd3({
      hosts: `http://127.0.0.1:${port}`,
      auth: username && { username, password },
      defaultCallOptions: (call) => (call.isStream ? {} : { deadline: Date.now() + 30000 }),
    });
  },
  watch(key) {
    const watcher = client.watch().key(key).watcher();
    watcher.on("error", (error) => console.log(`ended ${key} ${error.message}`));
    watcher.on("data", ({ header, events }) => {
      for (const event of events) console.log(`event ${event.kv.value} term ${header.raft_term}`);
    });
    return once(watcher, "connected");
  },
  put: (key, value) => client.put(key).value(value),
  close: () => client.close(),
};

(async () => {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [command, ...words] = line.split(" ");
    try {
      await commands[command](...words);
      console.log("reply ok");
    } catch (error) {
      console.log(`reply ${error}`);
    }
  }
})();
