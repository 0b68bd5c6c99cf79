//! Images without a registry: loads images onto nodes, and builds the sample image from the host's busybox.

mod archive;
mod load;
mod names;
mod platforms;
mod source;
mod web;

use std::fs::File;
use std::path::PathBuf;

use anyhow::{Context, Result};
use keelson_host::system::output;

/// Work with container images without a registry.
#[derive(clap::Subcommand)]
pub enum ImageCommand {
    /// Load images onto every node of the local cluster, onto this node, or, with --ssh, onto every node of its
    /// cluster.
    Load(load::LoadArguments),
    /// Build the sample image keelson.dev/web:1, a web server with basic tools, from a static busybox.
    BuildWeb {
        /// Statically linked busybox binary, such as the one in the package busybox-static.
        #[arg(long, default_value = "/bin/busybox", value_name = "FILE")]
        busybox: PathBuf,
        /// OCI archive to write.
        #[arg(long, value_name = "FILE")]
        output: PathBuf,
    },
}

pub fn run(command: ImageCommand) -> Result<()> {
    let (busybox, output) = match command {
        ImageCommand::Load(arguments) => return load::load(&arguments),
        ImageCommand::BuildWeb { busybox, output } => (busybox, output),
    };
    let program = std::fs::read(&busybox).with_context(|| format!("cannot read {}", busybox.display()))?;
    let image = web::image(&busybox, &program)?;
    let file = File::create(&output).with_context(|| format!("cannot write {}", output.display()))?;
    archive::write(&image, file).with_context(|| format!("cannot write {}", output.display()))?;
    output::line(format_args!("{}: {}", output.display(), image.name));
    Ok(())
}
