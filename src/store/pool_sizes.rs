//! Keeps the pools within the connection limits of the server, the database and the role.
//!
//! The configured pool sizes are upper bounds. Brokers divide the lowest limit equally, so that one broker cannot keep
//! another from connecting, and the main pool cannot take the connections that claims need.

use crate::store::Store;
use crate::store::check::POOL_SIZES_MIN;
use crate::store::error::{StoreResult, Timed};

impl Store {
    /// Sizes the pools of a broker that has not yet registered. Connections that are in use now are ignored, because the
    /// other brokers give up theirs once it has.
    pub async fn fit_pools_at_boot(&self) -> StoreResult<()> {
        self.fit(true).await
    }

    /// Adapts the pools to the current limits, the number of brokers, and the connections of other clients.
    pub async fn fit_pools(&self) -> StoreResult<()> {
        self.fit(false).await
    }

    /// The sum of the configured sizes of both pools.
    pub fn configured_pool_max(&self) -> u32 {
        self.pool.limits().connections.saturating_add(self.claims.limits().connections)
    }

    async fn fit(&self, is_booting: bool) -> StoreResult<()> {
        // At the limit, a pool that has no connection cannot get one until the other pool shrinks.
        let pool = if self.claims.size().0 > 0 { &self.claims } else { &self.pool };
        let registered: i64 = match self.recent_survey() {
            Some(survey) => survey.brokers,
            None => {
                let sql =
                    "SELECT count(*) FROM queen.brokers WHERE last_seen > clock_timestamp() - interval '10 seconds'";
                sqlx::query_scalar(sql).fetch_one(pool).timed("database report").await?
            }
        };
        let (check, brokers) = (self.check_on(pool).await?, registered + i64::from(is_booting));
        let available = if is_booting { i64::MAX } else { check.pooled_available(self.pool_size().0) };
        let configured = (self.pool.limits().connections, self.claims.limits().connections);
        let (main, claims) = divide(check.pooled_share(brokers).min(available), configured);
        if (main, claims) != configured && self.pool_max() == self.configured_pool_max() {
            tracing::warn!(
                main,
                claims,
                brokers,
                "using smaller connection pools, because {} allows {} connections",
                check.connection_limit_name,
                check.connection_limit
            );
        }
        futures_util::future::join(self.pool.resize(main), self.claims.resize(claims)).await;
        Ok(())
    }
}

/// Divides the allowed connections between the main pool and the pool for claims, in the configured proportion.
fn divide(allowed: i64, (main_max, claims_max): (u32, u32)) -> (u32, u32) {
    let allowed = u32::try_from(allowed.max(0)).unwrap_or(u32::MAX);
    let claims = allowed.saturating_mul(claims_max).div_ceil(main_max.saturating_add(claims_max).max(1));
    let claims = claims.max(POOL_SIZES_MIN.1).min(claims_max);
    (allowed.saturating_sub(claims).max(POOL_SIZES_MIN.0).min(main_max), claims)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_shrink_in_proportion_down_to_their_minimum() {
        let sizes = [1_000, 30, 16, 6, 2, -5].map(|allowed| divide(allowed, (24, 6)));
        assert_eq!(sizes, [(24, 6), (24, 6), (12, 4), (4, 2), (2, 1), (2, 1)]);
        assert_eq!(divide(0, (1, 1)), (1, 1));
    }
}
