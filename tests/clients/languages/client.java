// The test that README.md describes, with the client `jetcd`.
import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.kv.GetResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import java.io.File;
import java.util.ArrayList;
import java.util.Collections;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.stream.IntStream;
import java.util.stream.Stream;

class Program {
    static String user;
    static File authority;
    static List<String> endpoints;

    public static void main(String[] arguments) throws Exception {
        authority = new File(arguments[0]);
        user = arguments[1];
        endpoints = List.of(arguments).subList(2, arguments.length);
        if (endpoints.size() == 1) {
            oneMember();
        } else {
            threeMembers();
        }
        System.exit(0);
    }

    static Client connect(String password) throws Exception {
        return Client.builder()
            .endpoints(endpoints.stream().map(endpoint -> "https://" + endpoint).toArray(String[]::new))
            .sslContext(context -> context.trustManager(authority))
            .user(bytes(user))
            .password(bytes(password))
            .build();
    }

    static void oneMember() throws Exception {
        assertRejected(connect("wrong").getKVClient().get(bytes("x")),
            "etcdserver: authentication failed, invalid user ID or password");
        var client = connect("secret");
        var kv = client.getKVClient();
        await(kv.put(key("b"), bytes("2")));
        await(kv.put(key("a"), bytes("1")));
        equal(values(await(kv.get(key("a")))), List.of("1"));
        equal(values(await(kv.get(key(""), GetOption.builder().isPrefix(true).build()))), List.of("1", "2"));

        for (var expected : List.of(true, false)) {
            var response = await(kv.txn()
                .If(new Cmp(key("a"), Cmp.Op.EQUAL, CmpTarget.value(bytes("1"))))
                .Then(Op.put(key("a"), bytes("3"), PutOption.DEFAULT))
                .Else(Op.delete(key("a"), DeleteOption.DEFAULT))
                .commit());
            equal(response.isSucceeded(), expected);
        }
        equal(values(await(kv.get(key("a")))), List.of());

        var leases = client.getLeaseClient();
        var lease = await(leases.grant(60)).getID();
        await(kv.put(key("leased"), bytes("x"), PutOption.builder().withLeaseId(lease).build()));
        equal(await(leases.keepAliveOnce(lease)).getTTL(), 60L);
        equal(await(leases.timeToLive(lease, LeaseOption.builder().withAttachedKeys().build())).getKeys(), List.of(key("leased")));
        await(leases.revoke(lease));
        equal(values(await(kv.get(key("leased")))), List.of());

        var events = watch(client, "watched/");
        for (int i = 0; i < 100; i++) {
            await(kv.put(key("watched/" + i % 7), bytes("" + i)));
        }
        await(kv.delete(key("watched/"), DeleteOption.builder().isPrefix(true).build()));
        var seen = new ArrayList<String>();
        while (seen.size() < 107) {
            seen.addAll(events.poll(10, TimeUnit.SECONDS));
        }
        equal(seen, Stream.concat(numbers(100).stream(), Collections.nCopies(7, "").stream()).toList());

        var locks = client.getLockClient();
        long first = await(leases.grant(60)).getID();
        long second = await(leases.grant(60)).getID();
        var held = await(locks.lock(key("lock"), first)).getKey();
        var waits = locks.lock(key("lock"), second);
        try {
            waits.get(200, TimeUnit.MILLISECONDS);
            throw new AssertionError("two clients hold the same lock");
        } catch (TimeoutException _) {
            await(locks.unlock(held));
        }
        await(locks.unlock(await(waits).getKey()));

        System.out.println("revoke");
        System.in.read();
        assertRejected(kv.get(key("a")), "etcdserver: permission denied");
    }

    static int written = 0;

    static void threeMembers() throws Exception {
        var client = connect("secret");
        var events = watch(client, "");
        for (int i = 0; i < 100; i++) {
            write(client);
        }
        System.out.println("kill");
        while (System.in.available() == 0) {
            write(client);
        }
        for (int i = 0; i < 100; i++) {
            write(client);
        }
        var expected = numbers(written);
        equal(values(await(client.getKVClient().get(key(""), GetOption.builder().isPrefix(true).build()))), expected);
        // If its member was killed, the watcher resumes on another member. A write that was not acknowledged may have
        // been applied anyway, so values may appear twice.
        var seen = new LinkedHashSet<String>();
        while (!seen.contains(expected.get(written - 1))) {
            seen.addAll(events.poll(30, TimeUnit.SECONDS));
        }
        equal(List.copyOf(seen), expected);
    }

    /** Watches all keys that begin with `prefix`. The queue receives the values. */
    static BlockingQueue<List<String>> watch(Client client, String prefix) throws Exception {
        var values = new LinkedBlockingQueue<List<String>>();
        var option = WatchOption.builder().isPrefix(true).withCreateNotify(true).build();
        client.getWatchClient().watch(key(prefix), option, response -> values.add(
            response.getEvents().stream().map(event -> text(event.getKeyValue())).toList()));
        equal(values.poll(10, TimeUnit.SECONDS), List.of());
        return values;
    }

    /** Writes the next key, retrying until it is acknowledged. */
    static void write(Client client) throws Exception {
        long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(30);
        while (true) {
            try {
                await(client.getKVClient().put(key(String.format("%06d", written)), bytes("" + written)));
                written++;
                return;
            } catch (ExecutionException | TimeoutException error) {
                if (System.nanoTime() > deadline) {
                    throw error;
                }
                Thread.sleep(50);
            }
        }
    }

    static <T> T await(CompletableFuture<T> response) throws Exception {
        return response.get(120, TimeUnit.SECONDS);
    }

    static void assertRejected(CompletableFuture<?> response, String expected) throws Exception {
        try {
            await(response);
        } catch (ExecutionException error) {
            var causes = Stream.<Throwable>iterate(error, cause -> cause != null, Throwable::getCause);
            if (causes.anyMatch(cause -> cause.getMessage().contains(expected))) {
                return;
            }
            throw error;
        }
        throw new AssertionError("the call was not rejected");
    }

    static void equal(Object found, Object expected) {
        if (!expected.equals(found)) {
            throw new AssertionError(found + " is not " + expected);
        }
    }

    static List<String> values(GetResponse response) {
        return response.getKvs().stream().map(Program::text).toList();
    }

    static List<String> numbers(int end) {
        return IntStream.range(0, end).mapToObj(Integer::toString).toList();
    }

    static String text(KeyValue pair) {
        return pair.getValue().toString(UTF_8);
    }

    static ByteSequence key(String name) {
        return bytes(user + "/" + name);
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }
}
