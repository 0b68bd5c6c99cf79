//! `keelson`, the operator CLI: certificates, multi-node and local clusters, backups, upgrades and diagnostics.
//!
//! Each layer uses only those after it: [`commands`], [`local`], [`fleet`], [`node`], [`cluster`], [`release`],
//! [`config`], [`pki`], [`system`].

mod cluster;
mod commands;
mod config;
mod fleet;
mod invocation;
mod local;
#[cfg(test)]
mod manual;
mod node;
mod pki;
mod release;
mod system;

use std::process::ExitCode;

use commands::{
    apply, backup, console, image, ingress, init_config, kubectl, manifests, member, reset, setup, status, support,
    token, upgrade, user, virtual_address, why,
};
use system::{output, report};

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
    Pki(commands::pki::PkiCommand),
    /// Run test clusters on this host, each node in its own network namespace with its own containerd.
    #[command(subcommand)]
    Local(local::LocalCommand),
    /// Check whether this host meets the requirements for a cluster node, and warn about likely problems.
    Preflight(init_config::ConfigFlags),
    /// Create a new cluster with this host as its first control plane node.
    Init(setup::InitArguments),
    /// View and change the cluster configuration.
    #[command(subcommand)]
    Config(commands::config::ConfigCommand),
    /// Install, join, reconfigure and upgrade the hosts of a cluster configuration over SSH.
    Apply(apply::ApplyArguments),
    /// Move a running kubeadm cluster to Keelson, and back, while its containers keep running.
    #[command(subcommand)]
    Migrate(commands::migrate::MigrateCommand),
    /// Add, reboot and remove nodes. Run on a control plane node.
    #[command(subcommand)]
    Node(setup::NodeCommand),
    /// Test the settings for powering off lost nodes. Run on each control plane node.
    #[command(subcommand)]
    Fencing(commands::fencing::FencingCommand),
    /// Join this host to a cluster, with a join token or a bundle from `keelson node add`.
    Join(setup::JoinArguments),
    /// Back up the running cluster to a single file. Run on a control plane node.
    Backup(backup::BackupArguments),
    /// Restore a cluster from a backup, on a new host or on its first node, or rehearse that on a spare host.
    Restore(backup::RestoreArguments),
    /// Manage the API servers that replicate the cluster's store. Run on a control plane node.
    Member(member::MemberArguments),
    /// Upgrade this node's binaries, restarting one daemon at a time.
    Upgrade(upgrade::UpgradeArguments),
    /// Serve the API on a virtual IP, held by a node with a ready API server. Run on each control plane node.
    VirtualAddress(virtual_address::VirtualAddressArguments),
    /// Manage join tokens. Run on a control plane node.
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Give colleagues expiring kubeconfigs, and revoke them.
    User(user::UserArguments),
    /// List, back up, restore and move local volumes.
    Volume(commands::volume::VolumeArguments),
    /// Show the status of this node and its cluster: daemons, API servers, nodes, certificates and warnings.
    Status,
    /// Test the cluster end to end with temporary pods: network, Services, DNS, NetworkPolicy, volumes and more.
    Check(commands::check::CheckArguments),
    /// Take this host out of its cluster: stop its daemons and pods, and delete their files.
    Reset(reset::ResetArguments),
    /// Open the web console in a browser, signed in as the kubeconfig's user.
    Console(console::ConsoleArguments),
    /// Explain what is wrong with the cluster or an object, or how a request is routed.
    Why(why::WhyArguments),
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
    let confined = match cli.command {
        Command::Completion { .. } => Ok(()),
        Command::Join(_) => node::rehearsal::ensure_inactive(),
        Command::Reset(_) => node::rehearsal::enter_or_disconnect(),
        Command::Backup(_) | Command::Config(_) | Command::Volume(_) => {
            node::rehearsal::ensure_finished().and_then(|()| node::rehearsal::enter())
        }
        _ => node::rehearsal::enter(),
    };
    let dispatch = || match cli.command {
        Command::Pki(command) => commands::pki::run(command),
        Command::Local(command) => local::run(command),
        Command::Preflight(flags) => flags.check_networks().and_then(|()| node::preflight::run()),
        Command::Init(arguments) => setup::init(&arguments).inspect(|()| kubectl::suggest_if_missing()),
        Command::Config(command) => commands::config::run(&command),
        Command::Apply(arguments) => apply::apply(&arguments),
        Command::Migrate(command) => commands::migrate::run(&command),
        Command::Node(command) => setup::node(&command),
        Command::Fencing(command) => commands::fencing::run(&command),
        Command::Backup(arguments) => backup::run(arguments),
        Command::Restore(arguments) => backup::restore(&arguments),
        Command::Member(arguments) => member::run(&arguments),
        Command::Upgrade(arguments) => upgrade::upgrade(&arguments),
        Command::Join(arguments) => setup::join(arguments),
        Command::VirtualAddress(arguments) => virtual_address::virtual_address(&arguments),
        Command::Token(command) => token::token(&command),
        Command::User(arguments) => user::run(&arguments),
        Command::Volume(arguments) => commands::volume::run(&arguments),
        Command::Status => status::status(),
        Command::Check(arguments) => commands::check::run(&arguments),
        Command::Reset(arguments) => reset::reset(&arguments),
        Command::Console(arguments) => console::run(&arguments),
        Command::Why(arguments) => why::why(&arguments),
        Command::SupportBundle(arguments) => support::run(arguments),
        Command::Manifests(command) => manifests::run(&command),
        Command::Ingress(command) => ingress::run(command),
        Command::Image(command) => image::run(command),
        Command::Completion { shell } => invocation::print_completion(shell),
    };
    let run = || confined.and_then(|()| dispatch());
    let outcome = match json_lists {
        Some(lists) => report::as_json(lists, run),
        None => run(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::error(format_args!("keelson: {error:#}"));
            ExitCode::FAILURE
        }
    }
}
