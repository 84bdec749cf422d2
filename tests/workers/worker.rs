//! The worker of `worker.py`, with the published Rust client. Its arguments are the URL and the queue.

use std::time::Duration;

use queen_mq::{Config, Message, Queen};

async fn run(message: Message) -> Result<(), String> {
    let job = message.data.as_str().unwrap_or_default();
    match job.split('-').next() {
        Some("crash") => std::process::exit(70),
        Some("fail") => return Err("a bad job".into()),
        Some("slow") => tokio::time::sleep(Duration::from_secs(1)).await,
        Some("flood") => tokio::time::sleep(Duration::from_millis(120)).await,
        _ => {}
    }
    println!("{job}");
    Ok(())
}

#[tokio::main]
async fn main() -> queen_mq::Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let queen = Queen::connect(Config::new(arguments[1].as_str()))?;
    queen.queue(arguments[2].as_str()).group("workers").consume(run).await?;
    Ok(())
}
