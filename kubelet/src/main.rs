//! The kubelet entry point: parses flags, loads the configuration and calls `kubelet::run`.

use anyhow::Context as _;
use kubelet::config::{Flags, KubeletSettings};
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    if let Some(exit_code) = check_pod::run_if_invoked() {
        return exit_code;
    }
    let flags: Flags = daemon::cli::parse();
    let log = flags.log.clone();
    daemon::cli::run("kubelet", &log, |shutdown| async move {
        if let Some(file) = &flags.write_pause_image {
            return write_pause_image(file);
        }
        let settings = KubeletSettings::load(&flags)?;
        let listener = kubelet::listen(&settings)?;
        #[cfg(target_env = "gnu")]
        daemon::malloc::trim_periodically()?;
        kubelet::run(settings, listener, shutdown).await
    })
}

fn write_pause_image(file: &Path) -> anyhow::Result<()> {
    let out: Box<dyn Write> = match file.to_str() {
        Some("-") => Box::new(std::io::stdout()),
        _ => Box::new(std::fs::File::create(file).with_context(|| format!("cannot create {}", file.display()))?),
    };
    kubelet_base::pause::write_image(out).context("cannot write the pause image")
}
