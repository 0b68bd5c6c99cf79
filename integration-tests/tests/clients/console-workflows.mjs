// The console's longer workflows, and every common view in light, in dark and on a phone.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { IMAGE, apiServer, apply, check, defineKind, eventually, folder, kubectl, link, manifests, open, pause, press, run, shell, startConsole, visit } from "./console-support.mjs";

const { object, template, deployment, service, ingress, claim } = manifests("team");
const selector = { matchLabels: { app: "web" } };
const task = { template: template("task", shell("true"), { restartPolicy: "Never" }) };
apply(
  manifests(undefined).object("v1", "Namespace", "team"),
  object("v1", "Secret", "login", { stringData: { password: "correct horse" } }),
  deployment("ticker", shell("seq 3000 | sed 's/.*/early &./'; i=0; while :; do i=$((i+1)); echo tick $i; sleep 1; done"), {}, 2),
  deployment("web", {
    ports: [{ containerPort: 8080 }],
    resources: { limits: { memory: "64Mi" } },
    env: [{ name: "PASSWORD", valueFrom: { secretKeyRef: { name: "login", key: "password" } } }],
  }),
  [service("web"), ingress("web"), claim("data", "standard")],
  object("v1", "ResourceQuota", "pods", { spec: { hard: { pods: "40" } } }),
  object("networking.k8s.io/v1", "NetworkPolicy", "web", {
    spec: { podSelector: selector, ingress: [{ from: [{ namespaceSelector: {} }], ports: [{ port: 8080 }] }] },
  }),
  object("policy/v1", "PodDisruptionBudget", "web", { spec: { selector, maxUnavailable: 1 } }),
  object("batch/v1", "CronJob", "nightly", { spec: { schedule: "0 3 1 1 *", jobTemplate: { spec: task } } }),
  object("batch/v1", "Job", "task", { spec: task }),
  object("gateway.networking.k8s.io/v1", "Gateway", "edge", {
    spec: { gatewayClassName: "keelson", listeners: [{ name: "http", protocol: "HTTP", port: 80, hostname: "api.team.example" }] },
  }),
  object("gateway.networking.k8s.io/v1", "HTTPRoute", "api", {
    spec: { parentRefs: [{ name: "edge" }], rules: [{ backendRefs: [{ name: "web", port: 80 }] }] },
  }),
);
kubectl("wait --for=condition=Available deployment --all -n team --timeout=180s");
const webPod = kubectl("get pods -n team -l app=web -o jsonpath={.items[0].metadata.name}");

/** An address, and what its page must say. */
const VIEWS = {
  overview: ["", /Pods ready/],
  pods: ["list/core/pods", /CPU.*Memory.*\d [KM]iB/],
  nodes: ["list/core/nodes", /node-1.*\d [MG]iB/],
  events: ["list/core/events?ns=team", /Object.*Message.*pod\//],
  kinds: ["kinds", /StorageClasses/],
  create: ["create", /replicas: 2/],
  logs: ["object/apps/deployments/team/ticker/logs", /tick \d/],
  deployment: ["object/apps/deployments/team/web", /1 of 1 ready.*RollingUpdate.*Running.*memory=64Mi.*ReplicaSets 1.*Service web/],
  pod: [`object/core/pods/team/${webPod}`, /node-1.*8080\/TCP.*PASSWORD from Secret login, key password.*NetworkPolicy web/],
  service: ["object/core/services/team/web", /web.team.example.*1 of 1 ready.*app=web.*targetPort 8080/],
  ingress: ["object/networking.k8s.io/ingresses/team/web", /1 of 1 ready.*keelson.*Prefix/],
  gateway: ["object/gateway.networking.k8s.io/gateways/team/edge", /HTTP api.team.example:80.*1 attached/],
  route: ["object/gateway.networking.k8s.io/httproutes/team/api", /1 of 1 ready.*Accepted: True/],
  policy: ["object/networking.k8s.io/networkpolicies/team/web", /All pods in all namespaces.*8080\/TCP/],
  quota: ["object/core/resourcequotas/team/pods", /Used.*pods\d+40/],
  claim: ["object/core/persistentvolumeclaims/team/data", /standard.*1Gi/],
  cronjob: ["object/batch/cronjobs/team/nightly", /0 3 1 1 \*.*Keeps up to 3 successful.*No jobs found/],
  node: ["object/core/nodes/-/node-1", /kubeletHealthy.*keelson-gatewayHealthy.*Allocated resources.*Running.*memory=[\d.]+ GiB.*MemoryPressure/],
  system: ["system", /datastoreHealthy0 % of.*backupsOff.*cluster CAHealthy.*node-1HealthyHealthyHealthy.*node-1Healthy/],
};

const logLines = (page) => page.locator(".log > div:not(.marker)").allTextContents();
const editorText = (page) => page.locator("textarea.yaml");

async function typeInShell(page, command, output) {
  await page.locator(".screen").getByText("#").first().waitFor();
  await page.keyboard.type(`${command}\n`);
  await page.locator(".screen").getByText(output).first().waitFor();
}

const tests = {
  async "the cluster can be named"(page) {
    await page.goto(link);
    await page.getByTitle("Name this cluster").click();
    await page.getByRole("textbox", { name: "Name" }).fill("production");
    await page.getByLabel("Color").selectOption("purple");
    await press(page, "Save");
    await eventually(async () => assert.equal(await page.title(), "Overview · production · Keelson"));
    await eventually(() => assert.equal(kubectl("get configmap keelson-console -n kube-public --as=amy -o jsonpath={.data.color}"), "purple"));
  },

  async "search and download cover the whole log"(page) {
    await visit(page, "object/apps/deployments/team/ticker/logs");
    await page
      .getByText(/tick \d/)
      .first()
      .waitFor();
    assert.equal(await page.getByText("early 1.").count(), 0);
    await page.getByLabel("search logs").fill("early 1.");
    await page.getByText("2 matching lines").waitFor();
    const saved = page.waitForEvent("download");
    await press(page, "Download");
    assert.equal(readFileSync(await (await saved).path(), "utf8").match(/early/g).length, 6000);
  },

  async "logs follow a rollout and a restart of the API server, in order and without gaps"(page) {
    await visit(page, "object/apps/deployments/team/ticker/logs");
    await page
      .getByText(/tick \d/)
      .first()
      .waitFor();
    const ticks = async () => {
      const byPod = {};
      for (const [, pod, word, number] of (await logLines(page)).map((line) => line.split(" ")))
        if (word === "tick") byPod[pod] = [...(byPod[pod] ?? []), Number(number)];
      return Object.values(byPod);
    };
    await eventually(async () => assert.equal((await ticks()).length, 2));
    const cluster = dirname(dirname(process.env.KUBECONFIG));
    process.kill(Number.parseInt(readFileSync(join(cluster, "nodes/node-1/run/kube-apiserver.pid"), "utf8"), 10), "SIGKILL");
    let before;
    try {
      await page.getByText("· Connection lost, reconnecting").waitFor();
      await pause(3000);
      before = await ticks();
    } finally {
      execFileSync(process.env.KEELSON, ["local", "up", "--isolated", "--dir", cluster], { stdio: "ignore" });
    }
    await eventually(async () => assert.ok((await ticks()).every((numbers, at) => numbers.length > before[at].length + 3)));
    for (const numbers of await ticks())
      assert.deepEqual(
        numbers,
        numbers.map((_, at) => numbers[0] + at),
      );
    const times = (await logLines(page)).map((line) => line.split(" ")[0]);
    assert.deepEqual(times, times.toSorted());
    kubectl("rollout restart deployment/ticker -n team");
    kubectl("rollout status deployment/ticker -n team --timeout=180s");
    const newest = kubectl("get pods -n team -l app=ticker --sort-by=.metadata.creationTimestamp -o jsonpath={.items[-1].metadata.name}");
    await page.getByText(new RegExp(`${newest} tick 1$`)).waitFor();
    await page.getByText("Pod deleted.").first().waitFor();
  },

  async "logs follow a container that restarts"(page) {
    const volume = { volumeMounts: [{ name: "state", mountPath: "/state" }] };
    const script =
      "[ -e /state/stop ] && { echo second run; sleep 9999; }; echo first run; until [ -e /state/stop ]; do sleep 1; done; sleep 2; echo last words; exit 1";
    apply(object("v1", "Pod", "twice", template("twice", { ...shell(script), ...volume }, { volumes: [{ name: "state", emptyDir: {} }] })));
    await visit(page, "object/core/pods/team/twice/logs");
    await page.getByText("first run").waitFor();
    kubectl("exec twice -n team -- touch /state/stop");
    await page.getByText("second run").waitFor();
    assert.deepEqual(
      (await logLines(page)).map((line) => line.split(" twice ")[1]),
      ["first run", "last words", "second run"],
    );
    kubectl("delete pod twice -n team --wait=false");
  },

  async "the API server accepts every template"(page) {
    const texts = await page.evaluate(async () => {
      const [{ TEMPLATES, template }, { findKind }] = await Promise.all([import("./templates.js"), import("./api.js")]);
      return [...TEMPLATES.keys()].map((kind) => template(findKind(kind), "team", "example"));
    });
    assert.equal(kubectl("create --dry-run=server -f -", texts.join("---\n")).match(/created/g).length, 14);
  },

  async "several objects are created, then deleted together"(page) {
    await visit(page, "create?ns=team");
    const manifest = (name) => `apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: ${name}\n`;
    await editorText(page).fill(["bulk-a", "Bulk-b"].map(manifest).join("---\n"));
    await press(page, "Create");
    await page.getByRole("button", { name: /^Line 9: metadata.name/ }).waitFor();
    assert.doesNotMatch(kubectl("get configmaps -n team"), /bulk/);
    await editorText(page).fill(["bulk-a", "bulk-b"].map(manifest).join("---\n"));
    await press(page, "Create");
    await page.getByRole("heading", { name: "bulk-a" }).waitFor();
    await visit(page, "list/core/configmaps?ns=team&q=bulk");
    await page.getByRole("heading", { name: "ConfigMaps 2" }).waitFor();
    await page.getByLabel("select all rows").check();
    await press(page, "Delete");
    assert.deepEqual(await page.locator(".names > li").allTextContents(), ["team/bulk-a", "team/bulk-b"]);
    await check(page, "bulk");
    await press(page.getByRole("dialog"), "Delete");
    await page.getByText("Delete: done for 2 objects").waitFor();
    assert.equal(kubectl("get configmaps -n team -o name"), "configmap/kube-root-ca.crt\n");
  },

  async "selected rows are scaled, and a list remembers its row"(page) {
    await visit(page, "list/apps/deployments?ns=team");
    await page.getByRole("gridcell", { name: "ticker" }).waitFor();
    await page.keyboard.press("Space");
    await press(page, "Scale");
    await page.getByLabel("Replicas").fill("1");
    await page.keyboard.press("Enter");
    await page.getByText("Scale: done for 1 object").waitFor();
    assert.equal(kubectl("get deployment ticker -n team -o jsonpath={.spec.replicas}"), "1");
    await page.getByRole("grid").press("j");
    await page.keyboard.press("l");
    await page.getByRole("log").waitFor();
    await page.keyboard.press("Escape");
    await page.getByRole("row", { name: /web/, selected: true }).waitFor();
  },

  async "deletion lists the pods, and asks for a claim's name"(page) {
    await visit(page, "object/apps/deployments/team/web");
    await press(page, "Delete");
    await page.getByRole("dialog").getByText(`1 pod: ${webPod}`).waitFor();
    await press(page, "Cancel");
    await visit(page, "object/core/persistentvolumeclaims/team/data");
    await page.getByRole("heading", { name: "data", exact: true }).waitFor();
    await press(page, "Delete");
    await press(page.getByRole("dialog"), "Delete");
    await page.getByLabel('Type "data" to confirm').waitFor();
    await press(page, "Cancel");
    assert.equal(kubectl("get pvc data -n team -o jsonpath={.metadata.deletionTimestamp}"), "");
  },

  async "a Secret is revealed only on request"(page) {
    await visit(page, "object/core/secrets/team/login");
    await page.getByRole("link", { name: `Pod ${webPod}` }).waitFor();
    assert.doesNotMatch(await page.content(), /correct horse|Y29ycmVj/);
    await press(page, "Reveal");
    await page.getByText("correct horse").waitFor();
    await check(page, "secret");
  },

  async "a Secret's value is changed without YAML"(page) {
    await press(page, "Change");
    await page.getByLabel("New value").fill("zwölf\nlines");
    await check(page, "secret-change");
    await press(page, "Save");
    await page.getByText("password changed").waitFor();
    assert.equal(Buffer.from(kubectl("get secret login -n team -o jsonpath={.data.password}"), "base64").toString(), "zwölf\nlines");
  },

  async "an existing object is updated only after a confirmation"(page) {
    const stored = () => kubectl("get configmap again -n team -o jsonpath={.data}");
    kubectl("create configmap again -n team --from-literal=a=1 --from-literal=b=1");
    await visit(page, "create?ns=team");
    await editorText(page).fill('apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: again\ndata:\n  a: "2"\n');
    await press(page, "Create");
    await press(page, "Cancel");
    assert.equal(stored(), '{"a":"1","b":"1"}');
    await press(page, "Create");
    await page.getByRole("dialog").getByText("ConfigMap again").waitFor();
    await check(page, "update");
    await press(page, "Update");
    await page.getByText("ConfigMap again updated").waitFor();
    assert.equal(stored(), '{"a":"2","b":"1"}');
  },

  async "a name finds its objects, and opening one keeps the selected namespaces"(page) {
    for (const [place, title] of [
      ["", "Overview"],
      ["?ns=team,default", "Overview of team, default"],
    ]) {
      await visit(page, place);
      await page.getByRole("heading", { name: title, exact: true }).waitFor();
      await page.keyboard.press(":");
      await page.keyboard.type("web");
      for (const kind of ["Deployment", "Service", "Ingress"]) await page.getByRole("option", { name: `web ${kind} in team` }).waitFor();
      await check(page, "search");
      await page.keyboard.press("Enter");
      await page.getByRole("button", { name: "Scale" }).waitFor();
      await page.getByRole("link", { name: "Overview", exact: true }).click();
      await page.getByRole("heading", { name: title, exact: true }).waitFor();
    }
  },

  async "a tenant starts in the kubeconfig's namespace, or is asked once"() {
    // An account of another namespace, so that its name gives no hint.
    kubectl("create serviceaccount tenant -n kube-public");
    kubectl("create rolebinding tenant --clusterrole=admin --serviceaccount=kube-public:tenant -n team");
    const token = kubectl("create token tenant -n kube-public").trim();
    const config = `--kubeconfig=${join(folder, "tenant")}`;
    kubectl(`config ${config} set-cluster c --server=${apiServer} --certificate-authority=${join(dirname(process.env.KUBECONFIG), "ca.crt")}`);
    kubectl(`config ${config} set-credentials u --token=${token}`);
    kubectl(`config ${config} set-context team --cluster=c --user=u --namespace=team`);
    const page = await open({ ignoreHTTPSErrors: true });
    const overview = page.getByRole("heading", { name: "Overview of team" });
    await page.goto(await startConsole(config, "--context=team"));
    await overview.waitFor();
    await page.getByText("Pods ready").waitFor();
    await eventually(async () => assert.doesNotMatch(await page.locator("main").textContent(), /Checking|permission denied/));
    await check(page, "tenant");

    await page.goto(`${apiServer}/console/`);
    await page.getByLabel("Bearer token").fill(token);
    await press(page, "Log in");
    const field = page.getByRole("combobox", { name: "Namespace", exact: true });
    await field.fill("kube-system");
    await press(page, "Open");
    await page.getByText("You do not have permission to list pods in kube-system.").waitFor();
    await check(page, "choose-namespace");
    await field.fill("team");
    await press(page, "Open");
    await overview.waitFor();
    await page.goto(`${apiServer}/console/`);
    await overview.waitFor();
    await page.context().close();

    const why = (...words) => execFileSync(process.env.KEELSON, ["why", config, "--context=team", ...words], { encoding: "utf8" });
    apply(object("v1", "Pod", "huge", template("huge", { resources: { requests: { cpu: "500" } } })));
    await eventually(() => assert.match(why("pod/huge"), /^team\/huge fits on 0 of 1 nodes(?!.*node-1).*Insufficient cpu/s));
    kubectl("delete pod huge -n team");
    assert.match(why("request", "http://web.team.example/"), /^port 80.*Ingress team\/web, rule for/s);
    const foreign = { rules: [{ host: "foreign.example", http: { paths: [{ path: "/", pathType: "Prefix", backend: { service: { name: "kubernetes", port: { number: 443 } } } }] } }] };
    apply({ apiVersion: "networking.k8s.io/v1", kind: "Ingress", metadata: { namespace: "default", name: "foreign" }, spec: foreign });
    const asAdministrator = () => execFileSync(process.env.KEELSON, ["why", "request", "http://foreign.example/"], { encoding: "utf8" });
    await eventually(() => assert.match(asAdministrator(), /Ingress default\/foreign, rule for/));
    assert.throws(() => why("request", "http://foreign.example/"), /no Ingress or route that you may read/);
    kubectl("delete ingress foreign -n default");
  },

  async "a drain warns of pods whose volume is on the node"(page) {
    const volumes = [{ name: "data", persistentVolumeClaim: { claimName: "local" } }];
    apply(claim("local", "standard"), deployment("tied", {}, { volumes }));
    kubectl("wait --for=condition=Available deployment/tied -n team --timeout=180s");
    await visit(page, "object/core/nodes/-/node-1");
    await press(page, "Drain");
    await page.getByText(/stay down until you uncordon it: team\/tied-[\w-]+$/).waitFor();
    await check(page, "drain");
    await press(page, "Cancel");
    kubectl("cordon node-1");
    kubectl("delete pod -n team -l app=tied --wait=false");
    await visit(page, "");
    await page.getByText("1 cordoned").waitFor();
    await page.getByRole("button", { name: "Uncordon" }).waitFor();
    await check(page, "cordoned");
    await press(page, "Uncordon");
    await page.getByText("node-1 uncordoned").waitFor();
  },

  async "a kind defined after login has its columns and conditions"(page) {
    defineKind("Cache");
    apply(
      object("shop.example/v1", "Cache", "main", {
        spec: { engine: "valkey" },
        status: { conditions: [{ type: "Ready", status: "True", message: "serving" }] },
      }),
    );
    await visit(page, "object/shop.example/caches/team/main");
    await page.locator("main", { hasText: /Enginevalkey.*ReadyTrue.*serving/ }).waitFor();
  },

  async "a debug container sees its target's processes"(page) {
    await visit(page, `object/core/pods/team/${webPod}`);
    await press(page, "Debug");
    await page.getByRole("textbox", { name: "Image" }).fill(IMAGE);
    await press(page, "Start");
    await typeInShell(page, "ps", /httpd -f/);
    assert.match(await page.getByLabel("container").inputValue(), /^debugger-/);
    await page.getByRole("button", { name: /^Close Shell/ }).click();
    await eventually(() => assert.doesNotMatch(kubectl(`exec ${webPod} -n team -c app -- ps`), /\d sh$/m));
  },

  async "a node shell has the node's files, and its pod goes with it"(page) {
    await visit(page, "object/core/nodes/-/node-1");
    await press(page, "Shell");
    await page.getByRole("textbox", { name: "Image" }).fill(IMAGE);
    await press(page, "Start");
    await typeInShell(page, `unset HISTFILE; test -x ${process.env.KEELSON} && echo found $((6*7))`, "found 42");
    await page.keyboard.type("exit\n");
    await eventually(() => assert.equal(kubectl("get pods -n kube-system -l keelson.dev/node-shell -o name"), ""));
  },

  async "every stored kind can be described"(page) {
    const described = await page.evaluate(async () => {
      const [{ allKinds, json, path }, { describe }] = await Promise.all([import("./api.js"), import("./describe.js")]);
      const { h } = await import("./dom.js");
      const texts = [];
      for (const kind of allKinds().filter(({ verbs }) => verbs.includes("watch"))) {
        for (const thing of (await json(path(kind), { query: { limit: 1 } })).items) {
          const { facts = {}, sections, template } = describe(kind, thing);
          texts.push(h("div", null, kind.kind, Object.values(facts), sections, template).textContent);
        }
      }
      return texts;
    });
    assert.ok(described.length > 30);
    assert.deepEqual(
      described.filter((text) => /undefined|\[object/.test(text)),
      [],
    );
  },
};

for (const [name, [place, expected]] of Object.entries(VIEWS)) {
  tests[`view: ${name}`] = async (page) => {
    await page.setViewportSize({ width: 1440, height: 900 });
    await visit(page, place);
    await eventually(async () => assert.match(await page.locator("main").textContent(), new RegExp(expected, "s")));
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      await check(page, `${name}-${colorScheme}`);
    }
    await page.setViewportSize({ width: 390, height: 844 });
    await check(page, `${name}-phone`);
    assert.ok(await page.locator(".content").evaluate((content) => content.scrollWidth <= innerWidth), "it fits a phone");
  };
}

process.exit(await run(tests));
