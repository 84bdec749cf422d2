import { randomUUID } from 'node:crypto'
import { sql } from 'drizzle-orm'
import { drizzle } from 'drizzle-orm/node-postgres'
import { integer, pgTable, text } from 'drizzle-orm/pg-core'

const orders = pgTable('orders', { id: text().primaryKey(), customer: text(), total: integer() })
const accounts = pgTable('accounts', { customer: text().primaryKey(), balance: integer() })
const database = drizzle(process.env.DATABASE_URL)
const pop = process.env.REGENT_URL + '/api/v1/pop/queue/orders?consumerGroup=payments&subscriptionMode=all&wait=true&timeout=2000'

const order = { id: randomUUID(), customer: 'kim', total: 1200 }
await database.transaction(async tx => {
  await tx.insert(orders).values(order)
  await tx.execute(sql`SELECT queen.push('orders', ${order.customer}, ${JSON.stringify(order)}, transaction_id => ${order.id})`)
})

for (let response; (response = await fetch(pop)).status === 200; ) {
  const batch = await response.json()
  await database.transaction(async tx => {
    for (const { data } of batch.messages) {
      await tx.insert(accounts).values({ customer: data.customer, balance: -data.total })
        .onConflictDoUpdate({ target: accounts.customer, set: { balance: sql`${accounts.balance} - ${data.total}` } })
    }
    await tx.execute(sql`SELECT queen.ack(${batch.leaseId})`)
  })
}
await database.$client.end()
