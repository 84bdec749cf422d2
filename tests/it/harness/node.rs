//! A broker process that reaches its database through its own proxy, so that a test can make the process or its
//! connections fail.

use super::{BrokerProcess, Database, Proxy};

pub struct Node {
    pub process: BrokerProcess,
    pub proxy: Proxy,
    /// Additional environment variables for every restart.
    pub overrides: Vec<(String, String)>,
    variables: Vec<(String, String)>,
}

impl Node {
    pub async fn start(db: &Database, variables: &[(&str, &str)]) -> Node {
        let proxy = Proxy::to(db).await;
        let process = BrokerProcess::on_with(&proxy.url, variables).await;
        let variables = variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        Node { process, proxy, overrides: Vec::new(), variables }
    }

    /// Starts the stopped broker again, with the same address, spool and variables.
    pub async fn restart(&mut self) {
        let variables = self.variables.iter().chain(&self.overrides);
        let variables: Vec<_> = variables.map(|(name, value)| (name.as_str(), value.as_str())).collect();
        self.process.restart_with(&variables).await;
    }
}
