//! The flags that every daemon has, and the wrapper around its `run` function.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::process::ExitCode;

use crate::journal::{self, JournalWriter};
use crate::watchdog::{self, WATCHDOG};
use crate::{Shutdown, notify, open_files, zpages};
use config_files::ConfigError;

/// Logging options.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct LogOptions {
    /// Log verbosity: 0 for warnings, 1-2 for info, 3-4 for debug, 5 and above for trace. RUST_LOG overrides it.
    #[arg(short = 'v', long = "v", default_value_t = 2, value_name = "LEVEL")]
    pub v: u8,
    /// Log format.
    #[arg(long, value_enum, default_value_t)]
    pub logging_format: LogFormat,
}

/// A log format.
#[derive(clap::ValueEnum, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The address and certificates of the daemon's own endpoints.
#[derive(clap::Args, Clone, Debug)]
pub struct ServingOptions {
    /// IP address to listen on.
    #[arg(long, default_value = "0.0.0.0", value_name = "IP")]
    pub bind_address: IpAddr,
    /// PEM serving certificate, reloaded when it changes.
    #[arg(long, value_name = "FILE")]
    pub tls_cert_file: PathBuf,
    /// PEM private key for --tls-cert-file, reloaded when it changes.
    #[arg(long, value_name = "FILE")]
    pub tls_private_key_file: PathBuf,
    /// PEM CA bundle for verifying client certificates, reloaded when it changes.
    #[arg(long, value_name = "FILE")]
    pub client_ca_file: PathBuf,
}

/// Flags that kubeadm passes to upstream's daemons. They are accepted for compatibility and ignored.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct IgnoredFlags {
    #[arg(long, hide = true, value_name = "FILE")]
    authentication_kubeconfig: Option<String>,
    #[arg(long, hide = true, value_name = "FILE")]
    authorization_kubeconfig: Option<String>,
    #[arg(long, hide = true, value_name = "FILE")]
    requestheader_client_ca_file: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, value_name = "BOOL")]
    profiling: Option<String>,
}

impl IgnoredFlags {
    /// Logs the ignored flags that were given.
    pub fn log_given(&self) {
        for (flag, value) in [
            ("--authentication-kubeconfig", &self.authentication_kubeconfig),
            ("--authorization-kubeconfig", &self.authorization_kubeconfig),
            ("--requestheader-client-ca-file", &self.requestheader_client_ca_file),
            ("--profiling", &self.profiling),
        ] {
            log_ignored_flag(flag, value.is_some());
        }
    }
}

/// Logs that a flag is ignored, if it was given.
pub fn log_ignored_flag(flag: &str, is_given: bool) {
    if is_given {
        tracing::info!(flag, "flag is accepted for compatibility but ignored");
    }
}

impl ServingOptions {
    /// Binds the listener.
    ///
    /// # Errors
    ///
    /// One line that names the address.
    pub fn listen(&self, port: u16) -> Result<std::net::TcpListener, ConfigError> {
        listen(SocketAddr::new(self.bind_address, port))
    }
}

/// Binds a listener.
///
/// # Errors
///
/// If the address is in use, not local, or not permitted. The error names the address.
pub fn listen(address: SocketAddr) -> Result<std::net::TcpListener, ConfigError> {
    let bind = || {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        Ok::<_, std::io::Error>(listener)
    };
    bind().map_err(|error| ConfigError::Usage(format!("cannot listen on {address}: {error}")))
}

/// Parses the command line. For help or version, prints it and exits with 0; for a usage error, prints one line and
/// exits with 2.
pub fn parse<A: clap::Parser>() -> A {
    let parsed = A::command().try_get_matches().and_then(|matches| {
        zpages::record(&A::command(), &matches);
        A::from_arg_matches(&matches)
    });
    parsed.unwrap_or_else(|error| {
        use clap::error::ErrorKind::{DisplayHelp, DisplayVersion};
        if matches!(error.kind(), DisplayHelp | DisplayVersion) {
            error.exit();
        }
        let text = error.to_string();
        let line = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .take_while(|line| !line.starts_with("Usage:") && !line.starts_with("For more"))
            .collect::<Vec<_>>()
            .join(" ");
        print_error(A::command().get_name(), &line.trim_start_matches("error: "));
        std::process::exit(2)
    })
}

/// Runs a daemon, setting up logging, the runtime, signals and systemd. Returns the exit status: 0 after a clean stop,
/// 2 for an invalid flag or file, 1 for any other failure. A failure is reported as one line on standard error.
pub fn run<F, Fut>(name: &str, log: &LogOptions, main: F) -> ExitCode
where
    F: FnOnce(Shutdown) -> Fut,
    Fut: Future<Output = anyhow::Result<()>>,
{
    init_log(log);
    open_files::raise_limit();
    #[cfg(target_env = "gnu")]
    crate::malloc::fix_thresholds();
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name(name)
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            print_error(name, &error);
            return ExitCode::FAILURE;
        }
    };
    let outcome = runtime.block_on(async {
        let shutdown = Shutdown::new();
        shutdown.on_signals()?;
        let stopping = shutdown.clone();
        crate::spawn(async move {
            stopping.cancelled().await;
            notify::stopping();
        });
        crate::spawn(WATCHDOG.monitor());
        // It has this thread to itself, so the executor keeps running when it blocks.
        watchdog::supervise("main", Box::pin(main(shutdown))).await
    });
    // Blocking threads may be stuck in a read; everything important has been awaited.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(name, &format!("{error:#}").replace('\n', " "));
            // Under systemd the unit restarts the daemon; otherwise it must restart itself.
            if error.is::<RestartRequired>() && std::env::var_os("NOTIFY_SOCKET").is_none() {
                print_error(name, &reexec());
            }
            let usage = error.chain().any(|cause| cause.is::<ConfigError>());
            ExitCode::from(if usage { 2 } else { 1 })
        }
    }
}

/// The reason a daemon must restart with fresh state, because another instance may have taken over its work.
#[derive(Debug, thiserror::Error)]
#[error("{0}; restarting")]
pub struct RestartRequired(pub &'static str);

/// Re-executes this binary. Returns only on failure.
fn reexec() -> std::io::Error {
    use std::os::unix::process::CommandExt;
    match std::env::current_exe() {
        Ok(program) => std::process::Command::new(program)
            .args(std::env::args_os().skip(1))
            .exec(),
        Err(error) => error,
    }
}

/// The future that a daemon's `run` returns. An async function's body is compiled where it is awaited; boxed, it is
/// compiled once in the daemon's library instead of again in its binary and each test.
pub type DaemonFuture = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

/// Initializes logging to standard error.
pub fn init_log(options: &LogOptions) {
    let level = match options.v {
        0 => "warn",
        1 | 2 => "info",
        3 | 4 => "debug",
        _ => "trace",
    };
    // These libraries log every frame at the verbose levels, and openraft every failed call; the store logs leadership
    // and unreachable members itself. rustls warns of each connection whose server name is an IP address.
    let quiet =
        "h2=info,hyper=info,rustls=info,rustls::msgs::handshake=error,tower=info,sled=info,openraft=off,tonic=info";
    let filter = std::env::var("RUST_LOG")
        .ok()
        .map(|filter| crate::log_filter::for_all_crates(&filter))
        .and_then(|filter| tracing_subscriber::EnvFilter::builder().parse(filter).ok())
        .unwrap_or_else(|| tracing_subscriber::EnvFilter::new(format!("{level},{quiet}")));
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false);
    // A second initialization in one process, as in tests, is ignored.
    let _ = match (options.logging_format, journal::is_connected()) {
        (LogFormat::Text, true) => builder.without_time().with_writer(JournalWriter).try_init(),
        (LogFormat::Text, false) => builder.with_writer(std::io::stderr).try_init(),
        (LogFormat::Json, true) => builder.json().with_writer(JournalWriter).try_init(),
        (LogFormat::Json, false) => builder.json().with_writer(std::io::stderr).try_init(),
    };
}

fn print_error(name: &str, what: &dyn std::fmt::Display) {
    use std::io::Write;
    let priority = if journal::is_connected() {
        journal::priority(&tracing::Level::ERROR)
    } else {
        ""
    };
    // There is nowhere to report a closed standard error.
    let _ = writeln!(std::io::stderr(), "{priority}{name}: {what}");
}
