// What the console's browser tests share. The environment has:
//   KUBECONFIG  the administrator's kubeconfig
//   KEELSON     the `keelson` command
//   PICTURES    optional: a directory for a screenshot of each view
//   FILES       optional: apiserver/console, to try changes without building
//   ONLY        optional: a pattern for the tests to run after the first

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { Agent, request } from "node:https";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { createInterface } from "node:readline";
import axe from "axe-core";
import { chromium } from "playwright-core";

export const IMAGE = "keelson.dev/web:1";
const TIMEOUT = Number(process.env.PATIENCE ?? 60000);

export const kubectl = (line, input) => execFileSync("kubectl", line.split(" "), { input, encoding: "utf8" });
export const apply = (...items) =>
  kubectl("apply --server-side --force-conflicts --validate=false -f -", JSON.stringify({ apiVersion: "v1", kind: "List", items: items.flat() }));
export const pause = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

export async function eventually(assertion, timeout = TIMEOUT) {
  for (const deadline = Date.now() + timeout; ; await pause(500)) {
    try {
      return await assertion();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

export const apiServer = kubectl("config view --minify -o jsonpath={.clusters[0].cluster.server}");
const [ca, cert, key] = ["ca.crt", "admin.crt", "admin.key"].map((file) => readFileSync(join(dirname(process.env.KUBECONFIG), file)));
const agent = new Agent({ ca, cert, key, keepAlive: true });

/** A request as the administrator. */
export async function api(method, path, body, headers) {
  const type = method === "PATCH" ? "application/merge-patch+json" : "application/json";
  const response = await new Promise((resolve, reject) =>
    request(apiServer + path, { method, agent, headers: { "content-type": type, ...headers } }, resolve)
      .on("error", reject)
      .end(JSON.stringify(body)),
  );
  const text = Buffer.concat(await response.toArray()).toString();
  assert.ok(response.statusCode < 300, text);
  return JSON.parse(text);
}

/** Builders of manifests in a namespace. */
export function manifests(namespace) {
  const object = (apiVersion, kind, name, fields) => ({ apiVersion, kind, ...fields, metadata: { name, namespace, ...fields?.metadata } });
  const template = (name, container, pod) => ({
    metadata: { labels: { app: name } },
    spec: { terminationGracePeriodSeconds: 1, containers: [{ name: "app", image: IMAGE, ...container }], ...pod },
  });
  const paths = (name, number) => [{ path: "/", pathType: "Prefix", backend: { service: { name, port: { number } } } }];
  return {
    object,
    template,
    deployment: (name, container, pod, replicas = 1) =>
      object("apps/v1", "Deployment", name, {
        spec: { replicas, selector: { matchLabels: { app: name } }, template: template(name, container, pod) },
      }),
    service: (name, app = name, targetPort = 8080, spec = {}) =>
      object("v1", "Service", name, { spec: { selector: { app }, ports: [{ port: 80, targetPort }], ...spec } }),
    ingress: (name, service = name, port = 80, spec = {}) =>
      object("networking.k8s.io/v1", "Ingress", name, {
        spec: { rules: [{ host: `${name}.${namespace}.example`, http: { paths: paths(service, port) } }], ...spec },
      }),
    claim: (name, storageClassName) =>
      object("v1", "PersistentVolumeClaim", name, {
        spec: { storageClassName, accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } },
      }),
  };
}

export const shell = (script) => ({ command: ["sh", "-c", script] });

export const folder = mkdtempSync(join(tmpdir(), "console-"));
process.on("exit", () => rmSync(folder, { recursive: true, force: true }));

/** The files of a self-signed certificate and its key. */
export function certify(name, days, hosts) {
  const [key, certificate] = ["key", "crt"].map((end) => join(folder, `${name}.${end}`));
  const subject = ["-subj", `/CN=${name}`, "-addext", `subjectAltName=${hosts}`, "-addext", "basicConstraints=critical,CA:FALSE"];
  writeFileSync(join(folder, "openssl.cnf"), "[req]\ndistinguished_name=name\n[name]\n");
  execFileSync("openssl", ["req", "-config", join(folder, "openssl.cnf"), "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", String(days), ...subject, "-keyout", key, "-out", certificate], { stdio: "ignore" });
  return { key, certificate };
}

export function defineKind(kind) {
  const plural = `${kind.toLowerCase()}s`;
  const schema = { openAPIV3Schema: { type: "object", "x-kubernetes-preserve-unknown-fields": true } };
  const versions = [
    { name: "v1", served: true, storage: true, schema, additionalPrinterColumns: [{ name: "Engine", type: "string", jsonPath: ".spec.engine" }] },
  ];
  apply({
    apiVersion: "apiextensions.k8s.io/v1",
    kind: "CustomResourceDefinition",
    metadata: { name: `${plural}.shop.example` },
    spec: { group: "shop.example", scope: "Namespaced", names: { kind, plural }, versions },
  });
  kubectl(`wait --for=condition=Established crd/${plural}.shop.example`);
}

/** Starts `keelson console`, and returns its link. */
export function startConsole(...flags) {
  const proxy = spawn(process.env.KEELSON, ["console", "--no-browser", ...flags], { stdio: ["ignore", "pipe", "inherit"] });
  process.on("exit", () => proxy.kill());
  return new Promise((resolve) => createInterface({ input: proxy.stdout }).once("line", resolve));
}

export const link = await startConsole();
export const browser = await chromium.launch({
  executablePath: execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim(),
  args: ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--no-first-run", ...(process.getuid() === 0 ? ["--no-sandbox"] : [])],
});

/** Script errors and violations of the content security policy. Each fails the current test. */
export const errors = [];

export async function open(options = {}) {
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, ...options });
  context.setDefaultTimeout(TIMEOUT);
  if (process.env.FILES)
    await context.route(/\/console\/[a-z]+\.(js|css)$/, (route) =>
      route.fulfill({ path: join(process.env.FILES, route.request().url().split("/").pop()) }),
    );
  context.on("weberror", (event) => errors.push(event.error().stack));
  // Failed requests are part of the tests.
  context.on(
    "console",
    (message) => message.type() === "error" && !/Failed to load resource|WebSocket connection/.test(message.text()) && errors.push(message.text()),
  );
  return context.newPage();
}

export const visit = (page, place) => page.goto(`${page.url().split("#")[0]}#/${place}`);
export const press = (within, name) => within.getByRole("button", { name, exact: true }).click();
export const card = (page, title) => page.locator("article").filter({ has: page.locator("h2", { hasText: title }) });

/** Checks a view against WCAG 2.2 AA. */
export async function check(page, name) {
  if (process.env.PICTURES) await page.screenshot({ path: `${process.env.PICTURES}/${name}.png` });
  if (!(await page.evaluate(() => "axe" in globalThis))) await page.evaluate(axe.source);
  const violations = await page.evaluate(
    async () => (await globalThis.axe.run({ runOnly: ["wcag2a", "wcag2aa", "wcag21aa", "wcag22aa"], resultTypes: ["violations"] })).violations,
  );
  errors.push(...violations.map(({ id, nodes }) => `${name}: ${id}: ${nodes[0].html.slice(0, 200)} ${nodes[0].failureSummary}`));
}

/** Runs the tests in order in one page, and returns the exit code. */
export async function run(tests) {
  let failed = 0;
  const page = await open();
  for (const [title, test] of Object.entries(tests).filter(([title], at) => at === 0 || new RegExp(process.env.ONLY ?? "").test(title))) {
    try {
      await test(page);
      assert.equal(errors.length, 0);
      console.log(`ok: ${title}`);
    } catch (error) {
      failed += 1;
      console.log([`failed: ${title}`, error.stack, ...errors.splice(0)].join("\n"));
      if (process.env.PICTURES) await page.screenshot({ path: `${process.env.PICTURES}/failed-${failed}.png` }).catch(() => {});
    }
  }
  await browser.close();
  return failed ? 1 : 0;
}
