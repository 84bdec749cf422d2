//! The `regent` binary. It either runs a client command, or reads the configuration and runs the broker.

mod allocator;

use std::fmt::Display;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use regent::app::{App, database_kind};
use regent::cli::{self, Outcome};
use regent::config::{Config, ConfigError, Database, DatabaseKind, Environment};
use regent::embedded::{EmbeddedPostgres, encryption_key};
use regent::shutdown::Shutdown;
use regent::{output, telemetry, trace_export};

/// How long to wait for blocking tasks at exit. The wait is bounded, because a disk may hang.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    allocator::shorten_purge_delay();
    let args = match cli::run() {
        Outcome::Serve(args) => args,
        Outcome::Exit(code) => return code,
    };
    regent::process::started();
    let config = match Config::from_parts(args, &Environment::of_process()) {
        Ok(config) => config,
        Err(ConfigError::CommandLine(message)) => {
            let _ = message.print();
            return if message.use_stderr() { ExitCode::FAILURE } else { ExitCode::SUCCESS };
        }
        Err(error) => return fatal(&error),
    };
    if let Err(error) = telemetry::init(&config.log) {
        return fatal(&error);
    }
    config.log_boot();
    let open_files_max = regent::process::raise_open_files();
    if open_files_max < config.pop.long_polls_max as u64 {
        // Not a warning: many systems allow fewer files than the default of --long-polls-max, and few brokers need
        // that many. The doctor reports a low limit, and an alert fires when the broker approaches it.
        tracing::info!(
            open_files_max,
            long_polls_max = config.pop.long_polls_max,
            "the open-file limit is below --long-polls-max; raise the hard limit (LimitNOFILE, ulimit -Hn) to allow that many long polls"
        );
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fatal(&error),
    };
    let ended = runtime.block_on(async {
        let shutdown = Shutdown::new();
        let delay = Duration::from_millis(config.http.stop_delay_ms);
        shutdown.listen_for_signals(delay).context("cannot listen for signals")?;
        tokio::select! {
            ended = run(config, shutdown.clone()) => ended.map(|()| tracing::info!("shutdown complete")),
            () = shutdown.hard().cancelled() => Ok(()),
        }
    });
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    match ended {
        Ok(()) => {
            output::stderr().wait_until_written();
            ExitCode::SUCCESS
        }
        Err(error) => fatal(&with_causes(&error)),
    }
}

/// Formats an error with its chain of causes, skipping the causes that the message already quotes.
fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

fn fatal(error: &dyn Display) -> ExitCode {
    // Write directly to standard error, because logging may be filtered or not yet set up.
    let mut stderr = output::stderr();
    stderr.write_line(format_args!("FATAL: {error}"));
    stderr.wait_until_written();
    ExitCode::FAILURE
}

async fn run(mut config: Config, shutdown: Shutdown) -> anyhow::Result<()> {
    let kind = database_kind::check(&config)?;
    let traces = trace_export::start(&config).context("cannot set up the trace exporter")?;
    let embedded = match config.postgres.database() {
        Database::External(_) => None,
        Database::Embedded => {
            let started = tokio::select! {
                started = EmbeddedPostgres::start(&config) => started?,
                () = shutdown.soft().cancelled() => return Ok(()),
            };
            config.use_embedded(started.url(), encryption_key(&config.data_dir)?);
            Some(started)
        }
    };
    let served = serve(config, kind, shutdown).await;
    if let Some(traces) = traces {
        traces.stop().await;
    }
    if let Some(postgres) = embedded
        && let Err(error) = postgres.stop().await
    {
        tracing::error!(%error, "the embedded PostgreSQL did not shut down cleanly");
    }
    served
}

async fn serve(config: Config, kind: DatabaseKind, shutdown: Shutdown) -> anyhow::Result<()> {
    let (stop, data_dir) = (shutdown.soft().clone(), config.data_dir.clone());
    let Some(started) = stop.run_until_cancelled(App::start_with(config, shutdown)).await else { return Ok(()) };
    let app = started?;
    database_kind::remember(&data_dir, kind);
    let scheme = if app.is_encrypted() { "https" } else { "http" };
    output::stdout().write_line(format_args!("regent serves on {scheme}://{}", app.local_addr()));
    // This does nothing unless the broker runs as a systemd service with `Type=notify`.
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "could not notify systemd that the broker is ready");
    }
    Ok(app.run().await?)
}
