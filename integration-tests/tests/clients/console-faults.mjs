// Makes common mistakes in a real cluster, and expects one card with the right cause for each: first alone, then among
// 10,000 pods and 5,000 stale events.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { promisify } from "node:util";
import {
  IMAGE,
  api,
  apply,
  card,
  certify,
  check,
  defineKind,
  eventually,
  kubectl,
  link,
  manifests,
  open,
  apiServer,
  press,
  run,
  shell,
  visit,
} from "./console-support.mjs";

const PODS = 10000;
const EVENTS = 5000;
const { object, template, deployment, service, ingress, claim } = manifests("shop");
const [limited, ranged, locked] = ["limited", "ranged", "locked"].map(manifests);
const global = manifests(undefined).object;
const HTTP = { ports: [{ name: "http", containerPort: 8080 }] };
const probe = { tcpSocket: { port: 81 }, periodSeconds: 3, failureThreshold: 1 };
const mounting = (source) => [{ volumeMounts: [{ name: "data", mountPath: "/data" }] }, { volumes: [{ name: "data", ...source }] }];
const variable = (valueFrom) => ({ env: [{ name: "VALUE", valueFrom }] });
const job = (name, script, spec) =>
  object("batch/v1", "Job", name, { spec: { backoffLimit: 0, template: template(name, shell(script), { restartPolicy: "Never" }), ...spec } });
const node = (name) => global("v1", "Node", name, { spec: { taints: [{ key: "test", effect: "NoSchedule" }] } });
const reportReady = (name) =>
  api("PATCH", `/api/v1/nodes/${name}/status`, {
    status: { conditions: [{ type: "Ready", status: "True", lastHeartbeatTime: new Date().toISOString() }] },
  });
const webhook = {
  name: "policy.shop.example",
  clientConfig: { service: { namespace: "shop", name: "policy" } },
  rules: [{ apiGroups: ["unused.example"], apiVersions: ["*"], operations: ["CREATE"], resources: ["*"] }],
  sideEffects: "None",
  admissionReviewVersions: ["v1"],
};

const otherName = certify("other", 90, "DNS:other.example");
/** Unusual states that are no faults: a slow start, and a working port that is not declared. */
const HEALTHY = [
  deployment("slow-start", { startupProbe: { ...probe, periodSeconds: 10, failureThreshold: 360 } }),
  deployment("second-port", { ports: [{ containerPort: 9090 }] }),
  service("second-port"),
];

/** The fault, the object that its card names, what else the card says, and the objects that make the fault. */
const FAULTS = [
  [
    "crash loop",
    "Deployment shop/checkout",
    /exits with code 2.*connection refused.*Ingress checkout.*Service checkout.*2 pods/s,
    deployment("checkout", shell("echo starting checkout 4.2.0; echo 'fatal: postgres://orders-db:5432: connection refused'; exit 2"), {}, 2),
    service("checkout"),
    ingress("checkout"),
  ],
  [
    "crash in the second container",
    "Deployment shop/sidecar",
    /container second exits.*bad flag/s,
    deployment(
      "sidecar",
      {},
      {
        containers: [
          { name: "proxy", image: IMAGE },
          { name: "second", image: IMAGE, ...shell("echo bad flag; exit 1") },
        ],
      },
    ),
  ],
  [
    "crash in an init container",
    "Deployment shop/orders",
    /init container migrate.*table exists/s,
    deployment("orders", {}, { initContainers: [{ name: "migrate", image: IMAGE, ...shell("echo table exists; exit 1") }] }),
  ],
  ["wrong image name", "Deployment shop/cart", /cannot pull image 127.0.0.1:5000\/crat/, deployment("cart", { image: "127.0.0.1:5000/crat:1" })],
  [
    "missing Secret key",
    "Secret shop/payments",
    /has no key token.*Deployment payments/s,
    object("v1", "Secret", "payments"),
    deployment("payments", variable({ secretKeyRef: { name: "payments", key: "token" } })),
  ],
  [
    "too much CPU",
    "Deployment shop/report",
    /enough free cpu.*requests 500\. The largest node has/s,
    deployment("report", { resources: { requests: { cpu: "500" } } }),
  ],
  [
    "selector matches nothing",
    "Service shop/search",
    /selects no pods with app=wbe.*labels: app=web.*Ingress search/s,
    service("search", "wbe"),
    ingress("search"),
  ],
  [
    "wrong targetPort",
    "Service shop/storefront",
    /targetPort 3000, where its pods refuse.*http 8080.*Ingress storefront/s,
    service("storefront", "web", 3000),
    ingress("storefront"),
  ],
  [
    "misspelled StorageClass",
    "PersistentVolumeClaim shop/uploads",
    /fast-sdd does not exist.*standard.*Deployment uploads/s,
    claim("uploads", "fast-sdd"),
    deployment("uploads", ...mounting({ persistentVolumeClaim: { claimName: "uploads" } })),
  ],
  ["quota", "ResourceQuota limited/pods", /is used up.*Deployment worker/s, limited.deployment("worker")],
  [
    "NetworkPolicy",
    "NetworkPolicy shop/ledger",
    /blocks port 8080 of Service ledger/,
    deployment("ledger", HTTP),
    service("ledger"),
    object("networking.k8s.io/v1", "NetworkPolicy", "ledger", {
      spec: { podSelector: { matchLabels: { app: "ledger" } }, ingress: [{ ports: [{ port: 80 }] }] },
    }),
  ],
  [
    "OOM kill",
    "Deployment shop/thumbs",
    /out of memory.*limit is 24Mi/s,
    deployment("thumbs", { ...shell("sleep 3; exec dd if=/dev/zero of=/dev/null bs=200M"), resources: { limits: { memory: "24Mi" } } }),
  ],
  [
    "budget blocks a drain",
    "PodDisruptionBudget shop/web",
    /blocks node drains/,
    object("policy/v1", "PodDisruptionBudget", "web", { spec: { minAvailable: 1, selector: { matchLabels: { app: "web" } } } }),
  ],
  [
    "webhook without pods",
    "ValidatingWebhookConfiguration policy",
    /are rejected.*Service shop\/policy, which has no ready endpoints/s,
    deployment("policy", {}, {}, 0),
    service("policy"),
    global("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration", "policy", { webhooks: [webhook] }),
  ],
  [
    "dead node",
    "Node dead",
    /stopped reporting.*Deployment stranded/s,
    deployment("stranded", {}, { nodeName: "dead", tolerations: [{ operator: "Exists" }] }),
  ],
  ["command finishes", "Deployment shop/oneshot", /code 0.*run it as a Job/s, deployment("oneshot", shell("true"))],
  ["command does not exist", "Deployment shop/typo", /cannot start container app.*\/bin\/server/s, deployment("typo", { command: ["/bin/server"] })],
  ["liveness probe", "Deployment shop/liveness", /fails its liveness probe.*:81/s, deployment("liveness", { livenessProbe: probe })],
  ["startup probe", "Deployment shop/startup", /fails its startup probe/, deployment("startup", { startupProbe: probe })],
  [
    "readiness probe",
    "Deployment shop/readiness",
    /fails its readiness probe.*Service readiness/s,
    deployment("readiness", { readinessProbe: probe }),
    service("readiness"),
  ],
  [
    "init container never ends",
    "Deployment shop/patient",
    /waiting for init container wait.*no database yet/s,
    deployment("patient", {}, { initContainers: [{ name: "wait", image: IMAGE, ...shell("echo no database yet; sleep 9999") }] }),
  ],
  ["invalid image name", "Deployment shop/capitals", /invalid image name/, deployment("capitals", { image: "127.0.0.1:5000/Shop:1" })],
  [
    "image not loaded",
    "Deployment shop/offline",
    /not on its node/,
    deployment("offline", { image: "127.0.0.1:5000/absent:1", imagePullPolicy: "Never" }),
  ],
  ["runAsNonRoot", "Deployment shop/root", /sets runAsNonRoot/, deployment("root", { securityContext: { runAsNonRoot: true, runAsUser: 0 } })],
  [
    "missing ConfigMap",
    "ConfigMap shop/settings",
    /does not exist.*Deployment first.*Deployment second/s,
    deployment("first", { envFrom: [{ configMapRef: { name: "settings" } }] }),
    deployment("second", ...mounting({ configMap: { name: "settings" } })),
  ],
  [
    "missing Secret volume",
    "Secret shop/keys",
    /does not exist.*Deployment signer/s,
    deployment("signer", ...mounting({ secret: { secretName: "keys" } })),
  ],
  [
    "missing hostPath",
    "Deployment shop/agent",
    /cannot mount a volume.*no-such-directory/s,
    deployment("agent", ...mounting({ hostPath: { path: "/no-such-directory", type: "Directory" } })),
  ],
  [
    "missing claim",
    "PersistentVolumeClaim shop/archive",
    /does not exist.*Deployment archive/s,
    deployment("archive", ...mounting({ persistentVolumeClaim: { claimName: "archive" } })),
  ],
  ["no matching volume", "PersistentVolumeClaim shop/static", /no PersistentVolume matches/, claim("static", "")],
  [
    "missing ServiceAccount",
    "ServiceAccount shop/robot",
    /does not exist.*Deployment robot/s,
    deployment("robot", {}, { serviceAccountName: "robot" }),
  ],
  [
    "missing PriorityClass",
    "Deployment shop/urgent",
    /cannot create pods.*PriorityClass/s,
    deployment("urgent", {}, { priorityClassName: "urgent" }),
  ],
  ["node selector", "Deployment shop/gpu", /no node matches.*gpu=true/s, deployment("gpu", {}, { nodeSelector: { gpu: "true" } })],
  [
    "anti-affinity",
    "Deployment shop/loner",
    /anti-affinity excludes/,
    deployment(
      "loner",
      {},
      {
        affinity: {
          podAntiAffinity: {
            requiredDuringSchedulingIgnoredDuringExecution: [
              { topologyKey: "kubernetes.io/hostname", labelSelector: { matchLabels: { app: "web" } } },
            ],
          },
        },
      },
    ),
  ],
  ["unknown scheduler", "Deployment shop/batch", /not been seen by scheduler other/, deployment("batch", {}, { schedulerName: "other" })],
  ["LimitRange", "Deployment ranged/large", /outside a LimitRange/, ranged.deployment("large", { resources: { limits: { memory: "2Gi" } } })],
  ["Pod Security", "Deployment locked/host", /Pod Security level.*hostPID/s, locked.deployment("host", {}, { hostPID: true })],
  ["failed Job", "Job shop/import", /BackoffLimitExceeded.*code 4.*bad row 17/s, job("import", "echo bad row 17; exit 4")],
  ["Job deadline", "Job shop/slow", /DeadlineExceeded/, job("slow", "sleep 999", { activeDeadlineSeconds: 1 })],
  [
    "wrong undeclared targetPort",
    "Service shop/undeclared",
    /targetPort 81, where its pods refuse/,
    service("undeclared", "plain", 81),
    ingress("undeclared"),
  ],
  ["wrong named targetPort", "Service shop/named", /targetPort "htp"/, service("named", "web", "htp")],
  ["Ingress without its Service", "Service shop/blog", /does not exist.*Ingress blog/s, ingress("blog")],
  ["Ingress with the wrong port", "Ingress shop/port", /port 8080, which Service web does not have/, ingress("port", "web", 8080)],
  [
    "unknown IngressClass",
    "Ingress shop/class",
    /IngressClass nginx, which does not exist/,
    ingress("class", "web", 80, { ingressClassName: "nginx" }),
  ],
  [
    "missing TLS Secret",
    "Secret shop/tls",
    /no certificate.*Ingress tls/s,
    ingress("tls", "web", 80, { tls: [{ hosts: ["tls.shop.example"], secretName: "tls" }] }),
  ],
  [
    "backend scaled to zero",
    "Deployment shop/idle",
    /scaled to zero.*Ingress idle/s,
    deployment("idle", {}, {}, 0),
    service("idle"),
    ingress("idle"),
  ],
  [
    "route without its Gateway",
    "HTTPRoute shop/api",
    /Gateway shop\/edge, which does not exist/,
    object("gateway.networking.k8s.io/v1", "HTTPRoute", "api", {
      spec: { parentRefs: [{ name: "edge" }], rules: [{ backendRefs: [{ name: "web", port: 80 }] }] },
    }),
  ],
  [
    "LoadBalancer without an address",
    "Service shop/public",
    /no external address/,
    service("public", "web", 8080, { type: "LoadBalancer", loadBalancerClass: "shop.example/none" }),
  ],
  [
    "autoscaler without a target",
    "HorizontalPodAutoscaler shop/gone",
    /cannot scale Deployment gone/,
    object("autoscaling/v2", "HorizontalPodAutoscaler", "gone", {
      spec: { maxReplicas: 3, scaleTargetRef: { apiVersion: "apps/v1", kind: "Deployment", name: "gone" } },
    }),
  ],
  [
    "host of another namespace",
    "Ingress limited/taken",
    /rejected by keelson-gateway: HostTaken.*belongs to another namespace/s,
    limited.service("web", "web", 8080, { type: "ExternalName", externalName: "web.shop.svc.cluster.local" }),
    limited.ingress("taken", "web", 80, { rules: [{ ...ingress("web").spec.rules[0] }] }),
  ],
  [
    "application listens on loopback",
    "Service shop/loopback",
    /refuse connections.*Ingress loopback.*not only on 127.0.0.1/s,
    deployment("loopback", { ...HTTP, ...shell("exec httpd -f -p 127.0.0.1:8080") }),
    service("loopback"),
    ingress("loopback"),
  ],
  [
    "certificate for another host",
    "Ingress shop/mismatch",
    /not valid for mismatch.shop.example.*other.example/s,
    object("v1", "Secret", "other", {
      type: "kubernetes.io/tls",
      stringData: { "tls.crt": readFileSync(otherName.certificate, "utf8"), "tls.key": readFileSync(otherName.key, "utf8") },
    }),
    ingress("mismatch", "web", 80, { tls: [{ hosts: ["mismatch.shop.example"], secretName: "other" }] }),
  ],
  [
    "eviction loop",
    "Deployment shop/spill",
    /pods? evicted in the last 10 minutes.*exceeds the limit/s,
    deployment(
      "spill",
      { ...shell("trap 'exit 0' TERM; sleep 15; head -c 3000000 /dev/zero >/data/file; sleep 9999 & wait"), volumeMounts: [{ name: "data", mountPath: "/data" }] },
      { volumes: [{ name: "data", emptyDir: { sizeLimit: "1Mi" } }] },
    ),
  ],
  [
    "forbidden sysctl",
    "Deployment shop/tuned",
    /SysctlForbidden.*kernel.msgmax/s,
    deployment("tuned", {}, { securityContext: { sysctls: [{ name: "kernel.msgmax", value: "65536" }] } }),
  ],
  [
    "CronJob behind a hung Job",
    "CronJob shop/hung",
    /missed at least 3 runs.*Job hung-\d+ is still active/s,
    object("batch/v1", "CronJob", "hung", {
      spec: { schedule: "@every 10s", concurrencyPolicy: "Forbid", jobTemplate: { spec: job("hung", "sleep 9999").spec } },
    }),
  ],
  ["finalizer", "Namespace stuck", /stuck in Terminating.*shop.example\/hold/s],
  [
    "custom resource",
    "Database shop/orders",
    /not ready: DiskFull.*<b>no space<\/b>/s,
    object("shop.example/v1", "Database", "orders", {
      status: { conditions: [{ type: "Ready", status: "False", reason: "DiskFull", message: "<b>no space</b>" }] },
    }),
  ],
];

const why = async (line) => (await promisify(execFile)(process.env.KEELSON, ["why", ...line.split(" ")])).stdout;
const subjects = FAULTS.map(([, subject]) => subject).sort();
const SLOW = 5 * Number(process.env.PATIENCE ?? 60000);

async function expectExactlyTheFaults(page) {
  const cards = await page.locator("article").evaluateAll((all) => all.map((one) => [one.querySelector("h2 a").textContent, one.textContent]));
  assert.deepEqual(cards.map(([subject]) => subject).sort(), subjects);
  for (const [, subject, expected] of FAULTS) assert.match(new Map(cards).get(subject), expected);
}

async function inParallel(count, act) {
  let next = 0;
  await Promise.all(
    Array.from({ length: 24 }, async () => {
      while (next < count) await act(next++);
    }),
  );
}

const tests = {
  async "the link logs in"(page) {
    await page.goto(link);
    await page.getByText("kubernetes-admin").waitFor();
  },

  async "setup: a healthy cluster is green"(page) {
    apply(
      ["shop", "limited", "ranged", "stuck", "noise"].map((name) => global("v1", "Namespace", name)),
      global("v1", "Namespace", "locked", { metadata: { labels: { "pod-security.kubernetes.io/enforce": "baseline" } } }),
      limited.object("v1", "ResourceQuota", "pods", { spec: { hard: { pods: "0" } } }),
      ranged.object("v1", "LimitRange", "memory", { spec: { limits: [{ type: "Container", max: { memory: "1Gi" } }] } }),
      manifests("stuck").object("v1", "ConfigMap", "held", { metadata: { finalizers: ["shop.example/hold"] } }),
      [deployment("web", HTTP), service("web"), ingress("web"), deployment("plain"), service("plain"), ingress("plain"), claim("unused", "standard")],
    );
    kubectl("wait --for=condition=Available deployment/web deployment/plain -n shop --timeout=180s");
    await page.reload();
    await page.getByText("No problems found.").waitFor();
    assert.equal(await why("cluster"), "No problems found.\n");
    await check(page, "healthy");
  },

  async "a working Ingress is green"(page) {
    await visit(page, "object/networking.k8s.io/ingresses/shop/web");
    await eventually(async () => assert.equal(await page.locator(".chain .reached").count(), 4));
    await check(page, "chain-green");
  },

  async "stopped daemons are found, and their Ingresses are not green"(page) {
    const pids = ["kube-proxy", "keelson-gateway"].map((daemon) =>
      Number.parseInt(readFileSync(join(dirname(process.env.KUBECONFIG), `../nodes/node-1/run/${daemon}.pid`), "utf8"), 10),
    );
    try {
      for (const pid of pids) process.kill(pid, "SIGSTOP");
      await page.locator(".chain .broken", { hasText: /^Ingress.*NoGateway/ }).waitFor({ timeout: SLOW });
      await check(page, "chain-no-gateway");
      assert.match(await why("ing/web -n shop"), /^CRITICAL NoGateway/m);
      await visit(page, "system");
      await card(page, "Node node-1 has a kube-proxy that is not running").waitFor({ timeout: SLOW });
      await card(page, "Node node-1 has no heartbeat from its gateway").waitFor();
      await check(page, "system-failing");
      assert.match(await why("node node-1"), /^kubelet +healthy\nkube-proxy +failing.*KubeProxyDown/s);
      assert.doesNotMatch(await why("cluster"), /Add a selector/);
    } finally {
      for (const pid of pids) process.kill(pid, "SIGCONT");
    }
    await visit(page, "");
    await page.getByText("No problems found.").waitFor({ timeout: SLOW });
  },

  async "setup: the faults are made"(page) {
    defineKind("Database");
    apply(node("dead"));
    await reportReady("dead");
    kubectl("delete namespace stuck --wait=false");
    apply(FAULTS.flatMap((fault) => fault.slice(3)), HEALTHY);
    await visit(page, "");
    await page.reload();
  },

  ...Object.fromEntries(
    FAULTS.map(([name, subject, expected]) => [
      `fault: ${name}`,
      (page) => eventually(async () => assert.match((await card(page, `${subject} `).allTextContents()).join(), expected), SLOW),
    ]),
  ),

  async "each fault has one card, and nothing else has one"(page) {
    await eventually(() => expectExactlyTheFaults(page), SLOW);
    await check(page, "faults");
  },

  async "keelson why gives the same answers"() {
    await eventually(async () =>
      assert.deepEqual([...(await why("cluster")).matchAll(/^(?:CRITICAL|WARNING) \w+: (\S+ \S+)/gm)].map(([, subject]) => subject).sort(), subjects),
    );
    for (const kind of ["deployment", "service", "ingress"]) {
      await eventually(async () =>
        assert.match(await why(`${kind} checkout -n shop`), /^CRITICAL CrashLoopBackOff: Deployment shop\/checkout.*\| fatal: postgres[^\n]*\n$/s),
      );
    }
    assert.match(await why("pvc uploads -n shop"), /^CRITICAL StorageClassNotFound/);
    assert.equal(await why("service plain -n shop"), "No problems found.\n");
    assert.match(await why("cj/hung -n shop"), /^WARNING MissedSchedule/);
    assert.match(await why("httproute api -n shop"), /^CRITICAL GatewayNotFound/);
    assert.match(await why("databases.shop.example/orders -n shop"), /^WARNING NotReady/);
    assert.match(await why("request http://loopback.shop.example/"), /Ingress shop\/loopback.*CRITICAL ConnectionRefused/s);
    assert.match(await why("clusterrole/system:node"), /in what could be checked.*no checks for this kind/s);
    await assert.rejects(why("nokind/web"), /no kind "nokind"/);
    await assert.rejects(why("deployment absent -n shop"), /not found/);
    await assert.rejects(why("cluster -n absent"), /not found/);
  },

  async "the request path marks the broken link"(page) {
    for (const [name, broken] of [
      ["blog", /^Service.*Does not exist/],
      ["port", /^Service.*Has no port 8080/],
      ["search", /^Endpoints.*selector matches no pods/],
      ["storefront", /^Endpoints.*Wrong targetPort 3000/],
      ["loopback", /^Pods.*Connection refused/],
      ["mismatch", /^Ingress.*CertificateMismatch/],
      ["checkout", /^Pods.*No pod is ready/],
    ]) {
      await visit(page, `object/networking.k8s.io/ingresses/shop/${name}`);
      await page.locator(".chain .broken", { hasText: broken }).waitFor();
    }
    await check(page, "chain");
    await visit(page, "object/networking.k8s.io/ingresses/limited/taken");
    await page.locator(".chain .broken", { hasText: /^Ingress.*Rejected/ }).waitFor();
    await check(page, "chain-rejected");
  },

  async "a TLS Secret shows its names, and a list its evicted pods"(page) {
    await visit(page, "object/core/secrets/shop/other");
    await page.getByText(/Valid until 20.*DNS names: other.example/).waitFor();
    await check(page, "tls-secret");
    await visit(page, "list/core/pods?ns=shop&labels=app%3Dspill");
    await page.locator("[role=gridcell].bad", { hasText: "Failed" }).first().waitFor();
    assert.equal(await page.getByRole("gridcell", { name: "Completed" }).count(), 0);
    await check(page, "evicted");
  },

  async "noise hides no fault"(page) {
    await visit(page, "kinds");
    apply(node("crowded"));
    await reportReady("crowded");
    setInterval(() => reportReady("crowded").catch(console.log), 5000);
    await inParallel(PODS, async (at) => {
      const { spec } = template("", {}, { nodeName: "crowded", automountServiceAccountToken: false, tolerations: [{ operator: "Exists" }] });
      await api("POST", "/api/v1/namespaces/noise/pods", { metadata: { name: `pod-${at}`, labels: { app: `group-${Math.floor(at / 50)}` } }, spec });
      await api("PATCH", `/api/v1/namespaces/noise/pods/pod-${at}/status`, {
        status: { phase: "Running", conditions: [{ type: "Ready", status: "True" }] },
      });
    });
    const stale = { type: "Warning", reason: "BackOff", message: "long over", count: 9, lastTimestamp: new Date(Date.now() - 1800000).toISOString() };
    await inParallel(EVENTS, (at) =>
      api("POST", "/api/v1/namespaces/noise/events", {
        ...stale,
        metadata: { name: `event-${at}` },
        involvedObject: { kind: "Pod", namespace: "noise", name: `pod-${at}` },
      }),
    );

    kubectl("create clusterrolebinding operator --clusterrole=cluster-admin --serviceaccount=noise:default");
    const fresh = await open({ ignoreHTTPSErrors: true });
    await fresh.goto(`${apiServer}/console/`);
    await fresh.getByLabel("Bearer token").fill(kubectl("create token default -n noise").trim());
    await press(fresh, "Log in");
    await card(fresh, "Node dead").waitFor({ timeout: SLOW });
    const requests = await fresh.evaluate(() =>
      performance
        .getEntriesByType("resource")
        .map(({ name, encodedBodySize, duration, startTime }) => ({ name, encodedBodySize, duration, delay: startTime })),
    );
    // The metrics are read later, which a slow host may have reached.
    const bytes = requests
      .filter(({ name, delay }) => !name.endsWith("/metrics") || delay < 30000)
      .reduce((sum, request) => sum + request.encodedBodySize, 0);
    console.log(`first view: ${bytes} bytes; diagnosis: ${Math.round(requests.find(({ name }) => name.includes("check=resources")).duration)} ms`);
    await eventually(() => expectExactlyTheFaults(fresh), SLOW);
    await fresh.context().close();
    assert.ok(process.env.FILES || bytes < 200000);
  },

  async "noise does not hide a Service's pods or a name"(page) {
    apply(manifests("noise").service("last", "group-199"));
    await visit(page, "object/core/services/noise/last");
    await page.getByRole("heading", { name: "Pods 50" }).waitFor();
    await page.keyboard.press(":");
    await page.keyboard.type("pods pod-9999");
    await page.getByRole("option", { name: /pod-9999/ }).click();
  },

  async "an acknowledged warning is hidden"(page) {
    await visit(page, "?ns=shop");
    await press(card(page, "PodDisruptionBudget shop/web"), "Acknowledge");
    await check(page, "acknowledge");
    await press(page.getByRole("dialog"), "Acknowledge");
    await page.getByText("1 warning hidden by the annotation").waitFor({ timeout: SLOW });
    assert.equal(await why("pdb/web -n shop"), "No problems found.\nAcknowledged warnings: 1.\n");
  },

  async "a card's button leads to the fix, and the card goes"(page) {
    await visit(page, "?ns=shop");
    await card(page, "Service shop/storefront").getByRole("link", { name: "Edit targetPort" }).click();
    await page.locator("textarea:focus").waitFor();
    await page.keyboard.insertText("targetPort: 8080");
    await press(page, "Preview changes");
    await press(page, "Apply");
    await page.getByText("Service storefront updated").waitFor();
    await visit(page, "?ns=shop");
    await card(page, "ConfigMap shop/settings").getByRole("link", { name: "Create ConfigMap" }).click();
    await press(page, "Create");
    await page.getByRole("heading", { name: "settings" }).waitFor();
    await visit(page, "?ns=shop");
    await card(page, "Deployment shop/cart").waitFor();
    kubectl(`set image deployment/cart -n shop app=${IMAGE}`);
    for (const subject of ["Service shop/storefront", "ConfigMap shop/settings", "Deployment shop/cart"])
      await card(page, subject).waitFor({ state: "detached", timeout: SLOW });
  },
};

process.exit(await run(tests));
