//! The generated code follows the `.proto` files, and released fields keep their number and type.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet};

const FILES: [&str; 8] = [
    "keelson/backup/v1/backup.proto",
    "keelson/cluster/v1/cluster.proto",
    "keelson/node/v1/node.proto",
    "keelson/raft/v1/raft.proto",
    "cri/v1/api.proto",
    "externaljwt/v1/signer.proto",
    "otlp/v1/traces.proto",
    "kms/v2/kms.proto",
];

/// The modules of `kubelet-proto` and their files. Each is compiled alone, because several share a package name.
const KUBELET_MODULES: [(&str, &str); 7] = [
    ("csi", "csi/v1/csi.proto"),
    ("device_plugin", "deviceplugin/v1beta1/api.proto"),
    ("dra", "dra/v1/api.proto"),
    ("dra_health", "dra-health/v1/api.proto"),
    ("plugin_registration", "pluginregistration/v1/api.proto"),
    ("pod_resources", "podresources/v1/api.proto"),
    ("pods", "pods/v1alpha1/api.proto"),
];

fn root() -> PathBuf {
    // Use the runtime directory: the compile-time one may belong to another clone.
    std::env::current_dir().expect("the package's folder")
}

fn regenerate() -> bool {
    std::env::var_os("KEELSON_REGENERATE").is_some()
}

fn descriptors() -> FileDescriptorSet {
    protox::compile(FILES, [root().join("protos")]).expect("the .proto files compile")
}

#[test]
fn generated_code_is_current() {
    let out = tempfile::tempdir().unwrap();
    tonic_prost_build::configure()
        .out_dir(out.path())
        .bytes(".keelson")
        .compile_fds(descriptors())
        .unwrap();
    let target = root().join("src/generated");
    for file in std::fs::read_dir(out.path()).unwrap() {
        let file = file.unwrap();
        let fresh = std::fs::read_to_string(file.path()).unwrap();
        let fresh = fresh.replace("self.inner.unary(", "crate::unary::call(&mut self.inner, ");
        check_or_regenerate(&target.join(file.file_name()), &fresh);
    }
}

#[test]
fn generated_kubelet_code_is_current() {
    let package = root().join("kubelet");
    for (module, file) in KUBELET_MODULES {
        let descriptors = protox::compile([file], [package.join("protos")]).expect("the .proto file compiles");
        let descriptor = descriptors.file[0].clone();
        let out = tempfile::tempdir().unwrap();
        // Ordered maps, so that checkpoints and container environments do not vary between runs.
        tonic_prost_build::Config::new()
            .out_dir(out.path())
            .btree_map(["."])
            .bytes(["."])
            .compile_fds(descriptors)
            .unwrap();
        let messages = std::fs::read_to_string(out.path().join(format!("{}.rs", descriptor.package()))).unwrap();
        let fresh = messages + &method_paths(&descriptor);
        check_or_regenerate(&package.join(format!("src/generated/{module}.rs")), &fresh);
    }
}

/// A module with a constant for the HTTP/2 path of each method.
fn method_paths(file: &FileDescriptorProto) -> String {
    let mut code = String::from("/// gRPC method paths.\npub mod method {\n");
    for service in &file.service {
        for method in &service.method {
            let constant = screaming_snake_case(method.name());
            let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
            code += &format!("    pub const {constant}: &str = {path:?};\n");
        }
    }
    code + "}\n"
}

fn screaming_snake_case(name: &str) -> String {
    let mut converted = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !converted.is_empty() {
            converted.push('_');
        }
        converted.push(letter.to_ascii_uppercase());
    }
    converted
}

fn check_or_regenerate(path: &Path, fresh: &str) {
    if regenerate() {
        std::fs::write(path, fresh).unwrap();
        return;
    }
    let current = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        current == fresh,
        "{} is stale: run KEELSON_REGENERATE=1 cargo test -p proto",
        path.display()
    );
}

#[test]
fn released_fields_keep_number_and_type() {
    let mut now = BTreeSet::new();
    for file in &descriptors().file {
        let package = file.package().to_string();
        for message in &file.message_type {
            collect(&package, message, &mut now);
        }
        for service in &file.service {
            for method in &service.method {
                now.insert(format!(
                    "{package}.{}/{} {}{} -> {}{}",
                    service.name(),
                    method.name(),
                    if method.client_streaming() { "stream " } else { "" },
                    method.input_type(),
                    if method.server_streaming() { "stream " } else { "" },
                    method.output_type()
                ));
            }
        }
    }
    let path = root().join("released.txt");
    if regenerate() {
        let mut all = read(&path);
        all.extend(now.iter().cloned());
        std::fs::write(&path, all.into_iter().collect::<Vec<_>>().join("\n") + "\n").unwrap();
        return;
    }
    let gone: Vec<_> = read(&path).difference(&now).cloned().collect();
    assert!(gone.is_empty(), "released fields changed or went: {gone:#?}");
}

fn read(path: &Path) -> BTreeSet<String> {
    std::fs::read_to_string(path)
        .unwrap_or_default()
        .lines()
        .map(String::from)
        .collect()
}

fn collect(scope: &str, message: &DescriptorProto, into: &mut BTreeSet<String>) {
    let name = format!("{scope}.{}", message.name());
    for field in &message.field {
        into.insert(format!(
            "{name} {} {} {} {:?} {:?}",
            field.number(),
            field.name(),
            field.type_name(),
            field.r#type(),
            field.label()
        ));
    }
    for nested in &message.nested_type {
        collect(&name, nested, into);
    }
}
