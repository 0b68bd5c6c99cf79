import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.client.ConfigBuilder;
import io.fabric8.kubernetes.client.KubernetesClient;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.dsl.ExecWatch;
import io.fabric8.kubernetes.client.dsl.PodResource;
import io.fabric8.kubernetes.client.http.HttpClient;
import io.fabric8.kubernetes.client.informers.ResourceEventHandler;
import io.fabric8.kubernetes.client.jdkhttp.JdkHttpClientFactory;
import io.fabric8.kubernetes.client.okhttp.OkHttpClientFactory;
import io.fabric8.kubernetes.client.vertx.VertxHttpClientFactory;
import java.io.ByteArrayOutputStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/**
 * Uploads the file in its argument to the pod `files`, then follows the ConfigMaps with the label `watched`, on each of
 * fabric8's HTTP back ends. Every result is a line "result BACKEND TEXT".
 */
public final class Client {
    private final String backend;
    private final KubernetesClient client;

    private Client(String backend, HttpClient.Factory factory) {
        this.backend = backend;
        this.client = new KubernetesClientBuilder()
            .withConfig(new ConfigBuilder().withNamespace("default").withRequestTimeout(120_000).build())
            .withHttpClientFactory(factory)
            .build();
    }

    public static void main(String[] arguments) throws Exception {
        Map<String, HttpClient.Factory> factories = Map.of(
            "jdk", new JdkHttpClientFactory(), "okhttp", new OkHttpClientFactory(), "vertx", new VertxHttpClientFactory());
        for (Map.Entry<String, HttpClient.Factory> entry : factories.entrySet()) {
            Client each = new Client(entry.getKey(), entry.getValue());
            each.useStreams(Path.of(arguments[0]));
            each.startInformer();
        }
        Thread.currentThread().join();
    }

    private void report(String text) {
        System.out.println("result " + backend + " " + text.strip());
    }

    private void useStreams(Path file) throws Exception {
        PodResource pod = client.pods().withName("files");
        report("uploaded " + pod.file("/tmp/" + backend).upload(file));
        ByteArrayOutputStream output = new ByteArrayOutputStream();
        try (ExecWatch command = pod.writingOutput(output).exec("sh", "-c", "sha256sum < /tmp/" + backend + "; exit 3")) {
            report("exit code " + command.exitCode().get(2, TimeUnit.MINUTES));
        }
        report("checksum " + output.toString(StandardCharsets.UTF_8).split(" ")[0]);
        report("log " + pod.getLog());
    }

    private void startInformer() {
        client.configMaps().withLabel("watched").inform(new ResourceEventHandler<ConfigMap>() {
            @Override
            public void onAdd(ConfigMap added) {
                report("added " + added.getMetadata().getName());
            }

            @Override
            public void onUpdate(ConfigMap old, ConfigMap updated) {
                if (!old.getData().equals(updated.getData())) {
                    report("updated " + updated.getMetadata().getName());
                }
            }

            @Override
            public void onDelete(ConfigMap deleted, boolean isFinalStateUnknown) {
                // The final state is unknown if the informer has listed again, and not seen the event.
                report((isFinalStateUnknown ? "missed " : "deleted ") + deleted.getMetadata().getName());
            }
        });
    }
}
