-- TPC-C for sysbench, without keying and think times. `prepare` writes the tables to files; `run` executes
-- the standard mix of the five transactions.
sysbench.cmdline.options = {
  warehouses = { "Number of warehouses", 10 },
  dir = { "Output directory for prepare", "." },
  procedures = { "Call the procedures of procedures.sql instead of sending each statement", false },
}

local ITEMS, DISTRICTS, CUSTOMERS, DELIVERED = 100000, 10, 3000, 2100
local SYLLABLES = { [0] = "BAR", "OUGHT", "ABLE", "PRI", "PRES", "ESE", "ANTI", "CALLY", "ATION", "EING" }
local random = sysbench.rand.uniform

-- NURand of clause 2.1.6.
local function nurand(a, low, high) return (bit.bor(random(0, a), random(low, high)) + 157) % (high - low + 1) + low end
local function last_name(n) return SYLLABLES[math.floor(n / 100)] .. SYLLABLES[math.floor(n / 10) % 10] .. SYLLABLES[n % 10] end

function prepare()
  local files, letters, since = {}, sysbench.rand.string(string.rep("@", 1000000)), "2020-01-01 00:00:00"
  local function text(min_len, max_len)
    local at = random(1, #letters - max_len)
    return letters:sub(at, at + random(min_len, max_len) - 1)
  end
  local function address() return table.concat({ text(10, 20), text(10, 20), text(10, 20), text(2, 2), random(1000, 9999) .. "11111" }, "\t") end
  local function row(name, ...)
    files[name] = files[name] or assert(io.open(sysbench.opt.dir .. "/" .. name .. ".tsv", "w"))
    files[name]:write(table.concat({ ... }, "\t"), "\n")
  end
  for i = 1, ITEMS do row("item", i, random(1, 10000), text(14, 24), random(100, 10000) / 100, text(26, 50)) end
  for w = 1, sysbench.opt.warehouses do
    row("warehouse", w, text(6, 10), address(), random(0, 2000) / 10000, 300000)
    for i = 1, ITEMS do
      local infos = {}
      for d = 1, DISTRICTS do infos[d] = text(24, 24) end
      row("stock", w, i, random(10, 100), table.concat(infos, "\t"), 0, 0, 0, text(26, 50))
    end
    for d = 1, DISTRICTS do
      row("district", w, d, text(6, 10), address(), random(0, 2000) / 10000, 30000, CUSTOMERS + 1)
      for c = 1, CUSTOMERS do
        row("customer", w, d, c, text(8, 16), "OE", last_name(c <= 1000 and c - 1 or nurand(255, 0, 999)), address(), text(16, 16), since,
          random(1, 10) == 1 and "BC" or "GC", 50000, random(0, 5000) / 10000, -10, 10, 1, 0, text(300, 500))
        row("history", w, d, c, w, d, since, 10, text(12, 24))
      end
      for o = 1, CUSTOMERS do
        local lines, old = random(5, 15), o <= DELIVERED
        row("orders", w, d, o, o * 1237 % CUSTOMERS + 1, since, old and random(1, 10) or "\\N", lines, 1)
        if not old then row("new_order", w, d, o) end
        for n = 1, lines do
          row("order_line", w, d, o, n, random(1, ITEMS), w, old and since or "\\N", 5, old and 0 or random(1, 999999) / 100, text(24, 24))
        end
      end
    end
  end
  for _, file in pairs(files) do file:close() end
end

local connection
local function run(statement, ...) return connection:query(statement:format(...)) end

-- Returns the row at a relative position in the result; 0.5 is the middle row.
local function row_at(part, statement, ...)
  local rows = run(statement, ...)
  if not rows or rows.nrows == 0 then return nil end
  for _ = 2, math.ceil(rows.nrows * part) do rows:fetch_row() end
  return unpack(rows:fetch_row(), 1, rows.nfields)
end
local function first(...) return row_at(0, ...) end

local function pick_warehouse(w, percent)
  local count = sysbench.opt.warehouses
  return count > 1 and random(1, 100) <= percent and (w - 1 + random(1, count - 1)) % count + 1 or w
end

local function pick_customer(w, d)
  if random(1, 100) > 60 then return nurand(1023, 1, CUSTOMERS) end
  return row_at(0.5, "SELECT c_id FROM customer WHERE c_w_id = %d AND c_d_id = %d AND c_last = '%s' ORDER BY c_first", w, d, last_name(nurand(255, 0, 999)))
end

-- Returns the customer, the order lines, and 1 if the home warehouse supplies all of them.
local function pick_order(w)
  local c, lines, all_local = nurand(1023, 1, CUSTOMERS), {}, 1
  for n = 1, random(5, 15) do
    lines[n] = { item = nurand(8191, 1, ITEMS), from = pick_warehouse(w, 1), quantity = random(1, 10) }
    if lines[n].from ~= w then all_local = 0 end
  end
  table.sort(lines, function(a, b) return a.item < b.item end)
  if random(1, 100) == 1 then lines[#lines].item = ITEMS + 1 end
  return c, lines, all_local
end

local function new_order(w, d)
  local c, lines, all_local = pick_order(w)
  run("SELECT c_discount, c_last, c_credit, w_tax FROM customer, warehouse WHERE w_id = %d AND c_w_id = w_id AND c_d_id = %d AND c_id = %d", w, d, c)
  local o = first("SELECT d_next_o_id, d_tax FROM district WHERE d_w_id = %d AND d_id = %d FOR UPDATE", w, d)
  run("UPDATE district SET d_next_o_id = %d WHERE d_w_id = %d AND d_id = %d", o + 1, w, d)
  run("INSERT INTO orders VALUES (%d, %d, %d, %d, NOW(), NULL, %d, %d)", w, d, o, c, #lines, all_local)
  run("INSERT INTO new_order VALUES (%d, %d, %d)", w, d, o)
  for n, line in ipairs(lines) do
    local price = first("SELECT i_price, i_name, i_data FROM item WHERE i_id = %d", line.item)
    if not price then return "ROLLBACK" end
    local left, info = first("SELECT s_quantity, s_dist_%02d, s_data FROM stock WHERE s_w_id = %d AND s_i_id = %d FOR UPDATE", d, line.from, line.item)
    left = left - line.quantity
    run("UPDATE stock SET s_quantity = %d, s_ytd = s_ytd + %d, s_order_cnt = s_order_cnt + 1, s_remote_cnt = s_remote_cnt + %d WHERE s_w_id = %d AND s_i_id = %d",
      left >= 10 and left or left + 91, line.quantity, line.from == w and 0 or 1, line.from, line.item)
    run("INSERT INTO order_line VALUES (%d, %d, %d, %d, %d, %d, NULL, %d, %.2f, '%s')", w, d, o, n, line.item, line.from, line.quantity, price * line.quantity, info)
  end
end

local function payment(w, d)
  local amount, cw = random(100, 500000) / 100, pick_warehouse(w, 15)
  local cd = cw == w and d or random(1, DISTRICTS)
  run("UPDATE warehouse SET w_ytd = w_ytd + %.2f WHERE w_id = %d", amount, w)
  local w_name = first("SELECT w_name, w_street_1, w_street_2, w_city, w_state, w_zip FROM warehouse WHERE w_id = %d", w)
  run("UPDATE district SET d_ytd = d_ytd + %.2f WHERE d_w_id = %d AND d_id = %d", amount, w, d)
  local d_name = first("SELECT d_name, d_street_1, d_street_2, d_city, d_state, d_zip FROM district WHERE d_w_id = %d AND d_id = %d", w, d)
  local c = pick_customer(cw, cd)
  local where = ("c_w_id = %d AND c_d_id = %d AND c_id = %d"):format(cw, cd, c)
  local credit = first("SELECT c_credit, c_first, c_middle, c_last, c_street_1, c_street_2, c_city, c_state, c_zip, c_phone, c_since, c_credit_lim, "
    .. "c_discount, c_balance FROM customer WHERE %s FOR UPDATE", where)
  local set_data = ""
  if credit == "BC" then
    local data = ("%d %d %d %d %d %.2f %s"):format(c, cd, cw, d, w, amount, first("SELECT c_data FROM customer WHERE %s", where))
    set_data = (", c_data = '%s'"):format(data:sub(1, 500))
  end
  run("UPDATE customer SET c_balance = c_balance - %.2f, c_ytd_payment = c_ytd_payment + %.2f, c_payment_cnt = c_payment_cnt + 1%s WHERE %s", amount, amount, set_data, where)
  run("INSERT INTO history VALUES (%d, %d, %d, %d, %d, NOW(), %.2f, '%s    %s')", cw, cd, c, w, d, amount, w_name, d_name)
end

local function order_status(w, d)
  local c = pick_customer(w, d)
  run("SELECT c_balance, c_first, c_middle, c_last FROM customer WHERE c_w_id = %d AND c_d_id = %d AND c_id = %d", w, d, c)
  local o = first("SELECT o_id, o_entry_d, o_carrier_id FROM orders WHERE o_w_id = %d AND o_d_id = %d AND o_c_id = %d ORDER BY o_id DESC LIMIT 1", w, d, c)
  run("SELECT ol_i_id, ol_supply_w_id, ol_quantity, ol_amount, ol_delivery_d FROM order_line WHERE ol_w_id = %d AND ol_d_id = %d AND ol_o_id = %d", w, d, o)
end

local function delivery(w)
  local carrier = random(1, 10)
  for d = 1, DISTRICTS do
    local o = first("SELECT no_o_id FROM new_order WHERE no_w_id = %d AND no_d_id = %d ORDER BY no_o_id LIMIT 1 FOR UPDATE", w, d)
    if o then
      run("DELETE FROM new_order WHERE no_w_id = %d AND no_d_id = %d AND no_o_id = %d", w, d, o)
      run("UPDATE orders SET o_carrier_id = %d WHERE o_w_id = %d AND o_d_id = %d AND o_id = %d", carrier, w, d, o)
      local c = first("SELECT o_c_id FROM orders WHERE o_w_id = %d AND o_d_id = %d AND o_id = %d", w, d, o)
      run("UPDATE order_line SET ol_delivery_d = NOW() WHERE ol_w_id = %d AND ol_d_id = %d AND ol_o_id = %d", w, d, o)
      local sum = first("SELECT SUM(ol_amount) FROM order_line WHERE ol_w_id = %d AND ol_d_id = %d AND ol_o_id = %d", w, d, o)
      run("UPDATE customer SET c_balance = c_balance + %s, c_delivery_cnt = c_delivery_cnt + 1 WHERE c_w_id = %d AND c_d_id = %d AND c_id = %d", sum, w, d, c)
    end
  end
end

local function stock_level(w, d)
  local o = first("SELECT d_next_o_id FROM district WHERE d_w_id = %d AND d_id = %d", w, d)
  run("SELECT COUNT(DISTINCT s_i_id) FROM order_line, stock WHERE ol_w_id = %d AND ol_d_id = %d AND ol_o_id >= %d AND ol_o_id < %d "
    .. "AND s_w_id = %d AND s_i_id = ol_i_id AND s_quantity < %d", w, d, o - 20, o, w, random(10, 20))
end

-- Returns the arguments that name a customer by id or by last name.
local function customer_arguments()
  if random(1, 100) > 60 then return nurand(1023, 1, CUSTOMERS) .. ", NULL" end
  return ("NULL, '%s'"):format(last_name(nurand(255, 0, 999)))
end

-- For each transaction, the call of its stored procedure.
local calls = {
  [new_order] = function(w, d)
    local c, lines, all_local = pick_order(w)
    for n, line in ipairs(lines) do lines[n] = ("%06d%05d%02d"):format(line.item, line.from, line.quantity) end
    run("CALL new_order(%d, %d, %d, %d, '%s')", w, d, c, all_local, table.concat(lines))
  end,
  [payment] = function(w, d)
    local cw = pick_warehouse(w, 15)
    run("CALL payment(%d, %d, %d, %d, %s, %.2f)", w, d, cw, cw == w and d or random(1, DISTRICTS), customer_arguments(), random(100, 500000) / 100)
  end,
  [order_status] = function(w, d) run("CALL order_status(%d, %d, %s)", w, d, customer_arguments()) end,
  [delivery] = function(w) run("CALL delivery(%d, %d)", w, random(1, 10)) end,
  [stock_level] = function(w, d) run("CALL stock_level(%d, %d, %d)", w, d, random(10, 20)) end,
}

function thread_init() connection = sysbench.sql.driver():connect() end
function sysbench.hooks.before_restart_event() run("ROLLBACK") end

function event()
  local roll = random(1, 100)
  local work = roll <= 45 and new_order or roll <= 88 and payment or roll <= 92 and order_status or roll <= 96 and delivery or stock_level
  local w, d = sysbench.tid % sysbench.opt.warehouses + 1, random(1, DISTRICTS)
  if sysbench.opt.procedures then
    calls[work](w, d)
    return
  end
  run("BEGIN")
  run(work(w, d) or "COMMIT")
end
