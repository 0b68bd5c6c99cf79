//! `keelson`, the operator CLI: certificates, multi-node and local clusters, backups, upgrades and diagnostics.

mod apply;
mod backup;
mod browser;
mod cluster_config;
mod configuration;
mod console;
mod containerd_config;
mod host;
mod https;
mod image;
mod ingress;
mod invocation;
mod kubeconfig;
mod kubectl;
mod local;
mod machine;
mod manifests;
#[cfg(test)]
mod manual;
mod member;
mod pki;
mod report;
mod runtime;
mod selinux;
mod ssh;
mod support;
mod timer;
mod upgrade;
mod why;

use std::process::ExitCode;

/// Set up and operate Keelson, a Kubernetes cluster manager.
#[derive(clap::Parser)]
#[command(name = "keelson", version = api::features::version())]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Manage the cluster's certificates.
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    /// Run test clusters on this host, each node in its own network namespace with its own containerd.
    #[command(subcommand)]
    Local(local::LocalCommand),
    /// Check whether this host meets the requirements for a cluster node, and warn about likely problems.
    Preflight(machine::config::ConfigFlags),
    /// Create a new cluster with this host as its first control plane node.
    Init(machine::InitArguments),
    /// View and change the cluster configuration.
    #[command(subcommand)]
    Config(machine::config::ConfigCommand),
    /// Install, join, reconfigure and upgrade the hosts of a cluster configuration over SSH.
    Apply(apply::ApplyArguments),
    /// Add and remove nodes. Run on a control plane node.
    #[command(subcommand)]
    Node(machine::NodeCommand),
    /// Join this host to a cluster, with a join token or a bundle from `keelson node add`.
    Join(machine::JoinArguments),
    /// Back up the running cluster to a single file. Run on a control plane node.
    Backup(backup::BackupArguments),
    /// Restore a cluster from a backup, on a new host or on its first node.
    Restore(backup::RestoreArguments),
    /// Manage the API servers that replicate the cluster's store. Run on a control plane node.
    Member(member::MemberArguments),
    /// Upgrade this node's binaries, restarting one daemon at a time.
    Upgrade(upgrade::UpgradeArguments),
    /// Serve the API on a virtual IP, held by a node with a ready API server. Run on each control plane node.
    VirtualAddress(machine::VirtualAddressArguments),
    /// Manage join tokens. Run on a control plane node.
    #[command(subcommand)]
    Token(machine::TokenCommand),
    /// Show the status of this node and its cluster: daemons, API servers, nodes, certificates and warnings.
    Status,
    /// Take this host out of its cluster: stop its daemons and pods, and delete their files.
    Reset(machine::ResetArguments),
    /// Open the web console in a browser, signed in as the kubeconfig's user.
    Console(browser::ConsoleArguments),
    /// Explain what is wrong with the cluster or an object, or how a request is routed.
    #[command(subcommand)]
    Why(why::WhyCommand),
    /// Collect diagnostics into a single file, without secrets.
    SupportBundle(support::SupportBundleArguments),
    /// Apply the manifests in /etc/kubernetes/addons. Run on a control plane node.
    #[command(subcommand)]
    Manifests(manifests::ManifestsCommand),
    /// Migrate Ingresses written for ingress-nginx.
    #[command(subcommand)]
    Ingress(ingress::IngressCommand),
    /// Work with container images without a registry.
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Print a shell completion script. The packages install those for bash, zsh and fish.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

fn main() -> ExitCode {
    let invocation::Invocation { cli, json_lists } = daemon::cli::parse();
    let run = || match cli.command {
        Command::Pki(command) => pki::run(command),
        Command::Local(command) => local::run(command),
        Command::Preflight(flags) => flags.check_networks().and_then(|()| machine::preflight()),
        Command::Init(arguments) => machine::init(&arguments).inspect(|()| kubectl::suggest_if_missing()),
        Command::Config(command) => machine::config::run(&command),
        Command::Apply(arguments) => apply::apply(&arguments),
        Command::Node(command) => machine::node(&command),
        Command::Backup(arguments) => backup::run(arguments),
        Command::Restore(arguments) => backup::restore(&arguments),
        Command::Member(arguments) => member::run(&arguments),
        Command::Upgrade(arguments) => upgrade::upgrade(&arguments),
        Command::Join(arguments) => machine::join(arguments),
        Command::VirtualAddress(arguments) => machine::virtual_address(&arguments),
        Command::Token(command) => machine::token(&command),
        Command::Status => machine::status(),
        Command::Reset(arguments) => machine::reset(&arguments),
        Command::Console(arguments) => browser::run(&arguments),
        Command::Why(question) => why::why(question),
        Command::SupportBundle(arguments) => support::run(arguments),
        Command::Manifests(command) => manifests::run(&command),
        Command::Ingress(command) => ingress::run(command),
        Command::Image(command) => image::run(command),
        Command::Completion { shell } => invocation::print_completion(shell),
    };
    let outcome = match json_lists {
        Some(lists) => report::as_json(lists, run),
        None => run(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("keelson: {error:#}");
            ExitCode::FAILURE
        }
    }
}
