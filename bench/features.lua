-- sysbench events for bench/features.sh. Each event runs one INSERT or uses one temporary table:
-- --event=plain|child|temporary

sysbench.cmdline.options = { event = { "plain, child or temporary", "plain" } }

function thread_init()
  connection = sysbench.sql.driver():connect()
end

function event()
  local kind = sysbench.opt.event
  if kind == "temporary" then
    connection:query("CREATE TEMPORARY TABLE scratch (id INT PRIMARY KEY, v VARCHAR(20))")
    connection:query("INSERT INTO scratch VALUES (1,'a'),(2,'b'),(3,'c'),(4,'d'),(5,'e'),(6,'f'),(7,'g'),(8,'h'),(9,'i'),(10,'j')")
    connection:query("DROP TEMPORARY TABLE scratch")
  else
    connection:query(("INSERT INTO %s (parent, note) VALUES (%d, 'x')"):format(kind, sysbench.rand.uniform(1, 1000)))
  end
end

function thread_done()
  connection:disconnect()
end
