//! The subcommands behind `keelson migrate`. They are here, because only this program has the encoders and the keys.

mod etcd;
mod import;

use std::io::{BufReader, BufWriter, Write};

use anyhow::{Context, Result};
use migration_protocol::Collection;

use crate::config::ServerSettings;

#[derive(clap::Subcommand, Debug)]
pub enum MigrationCommand {
    /// Write the objects on standard input to the file `restore` in the data directory, and print their problems.
    #[command(hide = true)]
    Import {
        /// Validate the objects, and write nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Print the objects on standard input as upstream's API server stores them in etcd.
    #[command(hide = true)]
    EncodeForEtcd,
}

/// # Errors
/// If the input is malformed, or a file cannot be used.
pub fn run(command: &MigrationCommand, settings: &ServerSettings) -> Result<()> {
    let input = serde_json::Deserializer::from_reader(BufReader::with_capacity(1 << 20, std::io::stdin()));
    let mut collections = input
        .into_iter::<Collection>()
        .map(|collection| collection.context("cannot parse standard input"));
    let mut output = BufWriter::new(std::io::stdout());
    match command {
        MigrationCommand::Import { dry_run } => import::run(&mut collections, settings, *dry_run, &mut output)?,
        MigrationCommand::EncodeForEtcd => etcd::run(&mut collections, settings, &mut output)?,
    }
    Ok(output.flush()?)
}
