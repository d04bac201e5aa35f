//! The life of an application with real nginx, PostgreSQL and Redis (`tests/shop`), under requests. Each operation runs
//! twice: once its client and the leader are killed as soon as it has begun, and once its client sees the result.

mod harness;
mod images;
mod orders;

use anyhow::{Result, ensure};
use skep_tests::eventually;

use harness::{Client, Shop};

#[test]
fn an_application_keeps_its_orders_through_all_operations() -> Result<()> {
    let Some(shop) = Shop::prepare()? else { return Ok(()) };
    let orders = shop.orders()?;
    shop.deploy(Client::Killed, "first", 0)?;
    orders.await_version("first")?;
    for (client, newer) in [(Client::Killed, "second"), (Client::Waits, "third")] {
        let data = shop.tasks_with_data()?;
        orders.without_failure("a change", || {
            shop.deploy(client, newer, 0)?;
            orders.await_version(newer)
        })?;
        orders.without_failure("a broken version", || {
            let errors = shop.deploy(client, "broken", 2)?;
            ensure!(errors.contains("rolled back") && errors.contains("shop_app"), "{errors}");
            orders.await_version(newer)
        })?;
        orders.without_failure("a rollback", || {
            shop.roll_back(client)?;
            orders.await_version("first")
        })?;
        ensure!(shop.tasks_with_data()? == data, "a database was restarted");

        let home = shop.node_of("shop_db")?;
        shop.remove(client)?;
        shop.deploy(client, "first", 0)?;
        orders.await_version("first")?;
        ensure!(shop.node_of("shop_db")? == home, "the database has left its volume on {home}");
        shop.assert_stored(&orders)?;

        let target = if home == "n2" { "n3" } else { "n2" };
        shop.move_database(client, target)?;
        orders.await_version("first")?;
        shop.assert_stored(&orders)?;

        shop.drain(client, target)?;
        orders.await_version("first")?;
        shop.assert_stored(&orders)?;
        shop.skep(&["node", "update", "--availability", "active", target])?;
    }
    drop(orders);
    eventually("a healthy swarm", || shop.skep(&["status"]))?;
    shop.down()
}
