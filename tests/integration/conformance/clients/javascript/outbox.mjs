// Inserts into the outbox with the package pg, as docs/outbox.md says. Arguments: database URL, queue, FIFO queue.
import pg from "pg";

const [connectionString, queue, fifo] = process.argv.slice(2);
const client = new pg.Client({ connectionString });
await client.connect();

const plain = "INSERT INTO shadowq_outbox (destination, body, attributes) VALUES ($1, $2, $3) RETURNING id";
await client.query("BEGIN");
await client.query(plain, [queue, "rolled back", {}]);
await client.query("ROLLBACK");

await client.query("BEGIN");
const attributes = { kind: "placed", total: 12.5, blob: { Type: "Binary", Value: Buffer.from([0, 255]).toString("base64") } };
const { rows } = await client.query(plain, [queue, { order: 4711, name: "Zoë 🛒" }, attributes]);
for (const step of ["first", "second", "third"]) {
  await client.query("INSERT INTO shadowq_outbox (destination, body, group_id) VALUES ($1, $2, 'g')", [fifo, step]);
}
await client.query("COMMIT");
await client.end();
console.log(rows[0].id);
