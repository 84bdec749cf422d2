import { randomUUID } from 'node:crypto'
import pg from 'pg'

const database = new pg.Client({ connectionString: process.env.DATABASE_URL })
const orders = process.env.REGENT_URL + '/api/v1/pop/queue/orders?consumerGroup=payments&subscriptionMode=all&wait=true&timeout=2000'
await database.connect()

async function transaction(work) {
  await database.query('BEGIN')
  try {
    await work()
    await database.query('COMMIT')
  } catch (error) {
    await database.query('ROLLBACK')
    throw error
  }
}

const order = { id: randomUUID(), customer: 'eve', total: 700 }
await transaction(async () => {
  await database.query('INSERT INTO orders VALUES ($1, $2, $3)', [order.id, order.customer, order.total])
  await database.query("SELECT queen.push('orders', $1, $2, transaction_id => $3)", [order.customer, JSON.stringify(order), order.id])
})

for (let response; (response = await fetch(orders)).status === 200; ) {
  const batch = await response.json()
  await transaction(async () => {
    for (const { data } of batch.messages) {
      await database.query(
        'INSERT INTO accounts AS a VALUES ($1, - $2::int) ON CONFLICT (customer) DO UPDATE SET balance = a.balance + excluded.balance',
        [data.customer, data.total])
    }
    await database.query('SELECT queen.ack($1)', [batch.leaseId])
  })
}
await database.end()
