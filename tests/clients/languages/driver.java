// Executes the commands of events.py with the client `jetcd`.
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.options.WatchOption;
import java.util.Scanner;
import java.util.concurrent.CompletableFuture;

class Driver {
    static Client client;

    public static void main(String[] arguments) {
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            var words = lines.nextLine().split(" ");
            try {
                switch (words[0]) {
                    case "connect" -> connect(words);
                    case "watch" -> watch(words[1]);
                    case "put" -> client.getKVClient().put(bytes(words[1]), bytes(words[2])).get(30, SECONDS);
                    default -> client.close();
                }
                System.out.println("reply ok");
            } catch (Exception error) {
                System.out.println("reply " + error);
            }
        }
        System.exit(0);
    }

    static void connect(String[] words) {
        var builder = Client.builder().endpoints("http://127.0.0.1:" + words[1]);
        if (words.length > 2) {
            builder.user(bytes(words[2])).password(bytes(words[3]));
        }
        client = builder.build();
    }

    static void watch(String key) throws Exception {
        var created = new CompletableFuture<Void>();
        // The client also reports the errors after which it resumes, so an error does not mean that the watch has ended.
        client.getWatchClient().watch(bytes(key), WatchOption.builder().withCreateNotify(true).build(), response -> {
            created.complete(null);
            for (var event : response.getEvents()) {
                var value = event.getKeyValue().getValue().toString(UTF_8);
                System.out.println("event " + value + " term " + response.getHeader().getRaftTerm());
            }
        }, error -> System.out.println("error " + key + " " + error));
        created.get(30, SECONDS);
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }
}
