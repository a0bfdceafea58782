//! Asks a gateway and prints its answer.

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::client::{self, AdminClient};
use crate::namespace::Namespace;
use crate::{CliError, Output, print};

/// The gateway that a command asks, and the options that all such commands have.
pub(crate) struct Asker {
    pub(crate) client: AdminClient,
    pub(crate) output: Output,
    pub(crate) namespace: Namespace,
}

impl Asker {
    /// Asks `client` on behalf of another command, without options.
    pub(crate) fn of(client: AdminClient) -> Self {
        Self { client, output: Output::Table, namespace: Namespace::default() }
    }

    /// Prints the answer of a route: as `table` formats it, or as JSON.
    pub(crate) async fn show<T: DeserializeOwned>(
        &self,
        path: &str,
        table: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        let answer = self.client.get(path).await?;
        self.print(answer, table)
    }

    /// As [`show`](Self::show), for a route whose answer has a `list` that `-n` filters by `fields`.
    pub(crate) async fn list<T: DeserializeOwned>(
        &self,
        path: &str,
        list: &str,
        fields: &[&str],
        table: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        let mut answer = self.client.get(path).await?;
        if let Some(rows) = answer.get_mut(list) {
            self.namespace.filter(rows, fields);
        }
        self.print(answer, table)
    }

    pub(crate) fn print<T: DeserializeOwned>(
        &self,
        answer: Value,
        table: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        match self.output {
            Output::Json => print(&format!("{answer:#}\n")),
            Output::Table => {
                let typed = serde_json::from_value(answer).map_err(|error| client::unreadable(&error))?;
                print(&table(&typed))
            }
        }
    }
}
